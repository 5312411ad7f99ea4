"""Transactions get through with hot keys, ranges, large sizes, many groups, and while a group is down."""

from functools import partial
from itertools import count
from random import Random

import pytest
from twisted.internet.defer import DeferredList, gatherResults

from tests.scenarios.bank_cluster import opened_bank
from tests.support.inspected_cluster import InspectedCluster
from tests.support.settings import knobs_with
from twisted_kv import Delete, Increment, Put
from twisted_kv.client.batching import pending_calls
from twisted_kv.client.calls.turns import Wanted
from twisted_kv.errors import BadRequest, Conflict, KVError, Unavailable
from twisted_kv.operations.admin.backup import Backup
from twisted_kv.operations.admin.backup_directory import ArchiveWriter
from twisted_kv.replica.contention_settings import BatchSettings, ContentionSettings, QueueSettings
from twisted_kv.simulation.checkers.behaviour_during_faults import waiting_calls
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.transport.protocol import SHARD_FINISH


@pytest.fixture
def settings():
    return ContentionSettings()


@pytest.fixture
def bank(settings, knobs):
    with opened_bank(knobs=knobs.changed(contention=settings)) as opened:
        yield opened
        for running in opened.background:
            running.cancel()


def keep_calling(bank, call, callers=1):
    """Repeat a call until the test ends, whatever its errors; return the list of the times that successes took."""
    seconds = []

    async def repeat():
        while True:
            began = bank.cluster.now
            try:
                await call()
            except KVError:
                continue
            seconds.append(bank.cluster.now - began)

    bank.background += [bank.cluster.start(repeat()) for _ in range(callers)]
    return seconds


def longest_of(bank, call, seconds=3.0):
    """Repeat a call, which must succeed, for some time; return the longest time that it took."""
    end, longest = bank.cluster.now + seconds, 0.0
    while (began := bank.cluster.now) < end:
        bank.cluster.run(call())
        longest = max(longest, bank.cluster.now - began)
        bank.cluster.pass_time(0.1)
    return longest


def leave_a_lock(bank, key):
    """Lock a key of group 101 for a transaction whose coordinator, group 102, then dies."""
    bank.withheld.add(SHARD_FINISH)
    bank.cluster.run(bank.transfer(bank.eve, key))
    bank.cluster.kill(*bank.cluster.groups[102])
    bank.withheld.clear()


# ── a failure stays where it is ────────────────────────────────────────────────────────────────────


@pytest.mark.slow
def test_callers_that_insist_on_a_dead_group_keep_no_key_of_others_locked(bank):
    bank.cluster.kill(*bank.cluster.groups[102])
    keep_calling(bank, lambda: bank.transfer(bank.ann, bank.eve), callers=3)
    bank.cluster.pass_time(2.0)
    assert longest_of(bank, lambda: bank.transfer(bank.ann, bank.bob)) < 0.2


@pytest.mark.slow
def test_callers_that_insist_on_a_key_of_a_dead_home_keep_no_other_key_from_others(bank):
    stuck = bank.key_in(101, "stuck")
    leave_a_lock(bank, stuck)
    for steps in ([bank.ann, stuck], [bank.bob, stuck], [bank.ann, bank.bob, stuck]):
        keep_calling(bank, lambda steps=steps: bank.clerk.transact((), [*map(Increment, steps)]))
    bank.cluster.pass_time(3.0)
    assert longest_of(bank, lambda: bank.transfer(bank.ann, bank.bob)) < 0.2


@pytest.mark.slow
@pytest.mark.parametrize("dead", [100, 102])
@pytest.mark.parametrize("settings", [ContentionSettings(batches=BatchSettings(waiting_max=8))], ids=["eight"])
def test_transactions_that_wait_for_a_dead_group_leave_room_in_their_home(bank, dead):
    bank.cluster.kill(*bank.cluster.groups[dead])
    keep_calling(bank, lambda: bank.transfer(bank.bob, bank.key_in(dead), timeout=60.0), callers=10)
    bank.cluster.pass_time(5.0)
    other, healthy = bank.cluster.clerk(), bank.key_in(202 - dead)
    assert longest_of(bank, lambda: bank.transfer(bank.bob, healthy, other)) < 0.5


def test_a_call_that_waits_for_a_lock_does_not_fill_the_session_of_its_shard(bank):
    leave_a_lock(bank, bank.bob)
    waiting = bank.clerk.put(bank.bob, "", timeout=30.0)
    many = dict.fromkeys([f"{{{bank.bob}}}{n}" for n in range(pending_calls.SEQUENCES_IN_FLIGHT_MAX + 20)], "")
    bank.cluster.run(bank.clerk.put_many(many, timeout=2.0))
    bank.cluster.heal()
    bank.cluster.run(waiting, 40.0)


def test_calls_that_wait_for_a_lock_do_not_make_the_clerk_refuse_others(bank):
    leave_a_lock(bank, bank.bob)
    waiting = DeferredList([bank.clerk.get(bank.bob, timeout=30.0) for _ in range(400)], consumeErrors=True)
    free = bank.key_in(101, "free")
    for _ in range(120):
        bank.cluster.run(bank.clerk.get(free, timeout=1.0))
        bank.cluster.pass_time(0.01)
    waiting.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("seconds_before", [0.0, 2.0])
def test_a_backup_that_cannot_succeed_stops_no_transactions(bank, tmp_path, seconds_before):
    leave_a_lock(bank, bank.key_in(101, "stuck"))
    bank.cluster.pass_time(seconds_before)
    controllers, archive = bank.cluster.endpoints_of(0), ArchiveWriter(tmp_path / "backup")
    backup = Backup(bank.clerk.router.network, bank.cluster.clock, Random(1), controllers, archive, 0.3, lambda _: None)
    taking = bank.cluster.start(backup.take(lambda: "now")).addErrback(lambda failure: failure.trap(Unavailable))
    assert longest_of(bank, lambda: bank.transfer(bank.ann, bank.bob), 2.0) < (0.2 if seconds_before else 1.2)
    assert bank.cluster.run(taking) is Unavailable


# ── every function ends, and gets its turn ─────────────────────────────────────────────────────────


def test_a_loop_over_values_that_never_existed_together_is_repeated(bank):
    bank.cluster.run(bank.clerk.put_many({"a": "b", "b": "root"}))
    runs = count()

    async def depth(tx):
        is_first, folder, steps = next(runs) == 0, "a", 0
        while folder != "root":
            folder, steps = await tx.get(folder), steps + 1
            if is_first and steps == 1:
                await bank.clerk.transact(then=[Put("a", "root"), Put("b", "a")])
        return steps

    assert bank.cluster.run(bank.clerk.transaction(depth, timeout=1.0)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("step", [lambda tx: tx.get("a"), lambda tx: tx.count("{a}")])
def test_a_function_that_reads_for_ever_ends_with_its_timeout(bank, step):
    async def endless(tx):
        while True:
            await step(tx)

    with pytest.raises(Unavailable, match=r"timeout|timed out|no group served"):
        bank.cluster.run(bank.clerk.transaction(endless, timeout=0.1), 0.2)


def test_a_function_that_writes_for_ever_ends_at_the_limit(bank):

    def endless(tx):
        while True:
            tx.increment("a")

    with pytest.raises(BadRequest, match="at most 50,000"):
        bank.cluster.run(bank.clerk.transaction(endless))


@pytest.mark.slow
def test_a_slow_report_returns_and_delays_no_writer(bank):
    bank.cluster.pass_time(0.5)  # new groups first raise their feature level
    writes = keep_calling(bank, lambda: bank.transfer(bank.ann, bank.bob))

    async def total(tx):
        first = int(await tx.get(bank.ann))
        await bank.cluster.sleep(1.0)
        return first + int(await tx.get(bank.bob))

    assert bank.cluster.run(bank.clerk.transaction(total)) == 20
    assert max(writes) < 0.2


def test_a_slow_report_that_scans_returns_and_delays_no_writer(bank):
    numbers, (first, second) = count(), (f"{{{name}}}/" for name in (bank.ann, bank.bob))

    async def add_to_both():
        name = f"{next(numbers):03}"
        await bank.cluster.sleep(0.1)
        await bank.clerk.put_many({first + name: "v", second + name: "v"}, atomic=True)

    async def report(tx):
        items = await listed(tx.items(first))
        await bank.cluster.sleep(1.0)
        last = await listed(tx.keys(second, reverse=True, limit=1))
        return [len(items), await tx.count(second), 1 + int(last[0][-3:]), await tx.count(first, start=first + "0")]

    writes = keep_calling(bank, add_to_both)
    assert len({*bank.cluster.run(bank.clerk.transaction(report))}) == 1
    assert max(writes) < 0.3


@pytest.mark.slow
def test_an_attempt_that_leaves_its_snapshot_is_validated(bank):
    """The function follows a pointer that changes all the time, and whose old target is deleted."""
    numbers = count(1)

    def advance():
        number = next(numbers)
        steps = [Put("head", str(number)), Put(f"item{number}", "here"), Delete(f"item{number - 1}")]
        return bank.clerk.transact((), steps)

    bank.cluster.run(advance())
    keep_calling(bank, advance)

    async def follow(tx):
        head = await tx.get("head")
        await bank.cluster.sleep(0.2)
        return await tx.get(f"item{head}")

    assert bank.cluster.run(bank.clerk.transaction(follow)) == "here"


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["plain", "spanning"])
def test_a_slow_function_gets_its_turn_among_quick_writers_and_they_get_theirs(bank, writer):
    other = bank.cluster.clerk()
    calls = {"plain": lambda: other.increment(bank.bob), "spanning": lambda: bank.transfer(bank.ann, bank.bob, other)}
    writes = keep_calling(bank, calls[writer], callers=2)

    async def slowly(tx):
        value = await tx.get(bank.bob)
        await bank.cluster.sleep(0.3)
        tx.put(bank.bob, value)
        tx.increment(bank.eve)

    bank.cluster.run(gatherResults([bank.clerk.transaction(slowly) for _ in range(4)]))
    assert bank.cluster.run(bank.clerk.get(bank.eve)) == "14"
    assert max(writes) < 0.8


@pytest.mark.slow
def test_buyers_of_one_product_wait_for_each_other(bank):
    runs = [0] * 4

    async def buy(number, tx):
        runs[number] += 1
        tx.put(bank.bob, str(int(await tx.get(bank.bob)) + 1))
        tx.increment(bank.ann, -1)

    async def buyer(clerk):
        for number in range(4):
            await clerk.transaction(partial(buy, number))

    clerks = [bank.cluster.clerk() for _ in range(2)]
    bank.cluster.run(gatherResults([bank.cluster.start(buyer(clerk)) for clerk in clerks * 6]))
    assert bank.balances() == [10 - 48, 10 + 48, 10]
    assert runs[0] > 12 and runs[3] == 12, "the Clerks have learned that the key is hot"


@pytest.mark.slow
def test_many_callers_that_also_add_to_a_counter_in_an_earlier_group_succeed(bank):
    async def pay(tx):
        await tx.get(bank.bob)
        await bank.cluster.sleep(0.02)
        tx.increment(bank.bob, -1)
        tx.increment(bank.ann)

    bank.cluster.run(gatherResults([bank.clerk.transaction(pay) for _ in range(30)]), 4.0)
    assert bank.balances() == [40, -20, 10]


def test_updates_of_one_key_take_turns(bank):
    runs = []
    updates = [bank.clerk.update(bank.ann, lambda old: runs.append(1) or str(int(old) + 1)) for _ in range(20)]
    assert sorted(map(int, bank.cluster.run(gatherResults(updates)))) == [*range(11, 31)]
    assert len(runs) < 40


@pytest.mark.parametrize("settings", [ContentionSettings(QueueSettings(turns_max=0))], ids=["no turns"])
def test_without_turns_the_attempts_pause_at_random(bank):
    """So it is with servers of an earlier release."""
    bank.cluster.run(gatherResults([bank.clerk.update(bank.ann, lambda old: str(int(old) + 1)) for _ in range(6)]))
    assert bank.balances()[0] == 16


def test_the_turn_of_a_function_that_hangs_ends_by_itself(bank):
    runs = []

    async def hang(tx):
        runs.append(await tx.get(bank.ann))
        await (bank.clerk.increment(bank.ann) if len(runs) == 1 else bank.cluster.sleep(20.0))
        tx.put(bank.ann, "late")

    hanging = bank.cluster.start(bank.clerk.transaction(hang))
    bank.wait_until(lambda: len(runs) == 2)
    began = bank.cluster.now
    assert bank.cluster.run(bank.clerk.increment(bank.ann)) == 12
    assert 0.1 < bank.cluster.now - began < 0.5
    with pytest.raises(Conflict):
        bank.cluster.run(hanging, 30.0)


def begin_second_run(bank, seconds):
    """Start a slow function on the account of Bob, and return its result when it has a turn."""
    runs = []

    async def slowly(tx):
        runs.append(await tx.get(bank.bob))
        if len(runs) == 1:
            await bank.clerk.increment(bank.bob)
        await bank.cluster.sleep(seconds)
        tx.increment(bank.bob, 100)
        return len(runs)

    running = bank.cluster.start(bank.clerk.transaction(slowly, timeout=30.0))
    bank.cluster.pass_time(seconds)
    bank.wait_until(lambda: len(runs) == 2)
    return running


@pytest.mark.parametrize("writer", ["plain", "spanning", "update"])
def test_a_write_with_a_short_timeout_ends_the_turn_of_a_slow_function(bank, writer):
    running, other, began = begin_second_run(bank, 3.0), bank.cluster.clerk(), bank.cluster.now
    if writer == "spanning":
        writing = bank.transfer(bank.ann, bank.bob, other, timeout=2.0)
    elif writer == "update":
        other.router.hot_keys.find = lambda _, keys: dict.fromkeys(keys, 0.0)
        writing = other.update(bank.bob, lambda old: str(int(old) + 1), timeout=2.0)
    else:
        writing = other.increment(bank.bob, timeout=2.0)
    bank.cluster.run(writing)
    assert bank.cluster.now - began < 1.0
    assert bank.cluster.run(running, 30.0) == 3 and bank.balances()[1] == 112


def test_a_write_that_has_time_waits_for_a_slow_function(bank):
    running = begin_second_run(bank, 2.0)
    assert bank.cluster.run(bank.cluster.clerk().increment(bank.bob)) == 112
    assert bank.cluster.run(running) == 2


def test_a_turn_behind_a_write_that_is_never_committed_does_not_stay_at_a_former_leader():
    with InspectedCluster(groups=1, controllers=1) as cluster:
        clerk, [(gid, servers)] = cluster.clerk(), cluster.groups.items()
        cluster.run(clerk.put("key", "1"))
        leader = cluster.leader(gid)
        cluster.kill(*[server for server in servers if server != leader])
        turn = clerk.router.new_turn(1.0, True, cluster.now)
        writing = clerk.put("other", "1", timeout=1).addErrback(lambda _: None)
        cluster.pass_time(0.05)
        cluster.start(turn.take(Wanted(read=["key"], written=["key"]), cluster.now + 1)).addErrback(lambda _: None)
        cluster.run(writing)
        cluster.pass_time(3)
        assert waiting_calls(cluster.member(leader).replica) == 0


def test_readers_of_a_key_do_not_wait_for_each_other(bank):
    async def order(tx):
        await tx.get(bank.ann)
        tx.put(bank.key_in(102, f"order{next(numbers)}-"), "")

    bank.cluster.pass_time(0.5)  # new groups first raise their feature level
    numbers, began = count(), bank.cluster.now
    bank.cluster.run(gatherResults([bank.clerk.transaction(order) for _ in range(30)]))
    assert bank.cluster.now - began < 0.25


# ── ranges ─────────────────────────────────────────────────────────────────────────────────────────


async def listed(found):
    return [each async for each in found]


SCANS = {
    "count": lambda tx: tx.count("{t}/"),
    "keys": lambda tx: listed(tx.keys("{t}/")),
    "items": lambda tx: listed(tx.items("{t}/")),
    "first": lambda tx: listed(tx.items("{t}/", limit=1)),
    "last": lambda tx: listed(tx.items("{t}/", reverse=True, limit=1)),
}
CHANGES = [
    ([Put("{t}/a", "")], "count keys items first"),
    ([Put("{t}/z", "")], "count keys items last"),
    ([Delete("{t}/b")], "count keys items first"),
    ([Put("{t}/d", "changed")], "items last"),
    ([Delete("{t}/b"), Put("{t}/c", "")], "keys items first"),
    ([Put("{t}other", "")], ""),
]


@pytest.mark.slow
@pytest.mark.parametrize("writes", [False, True])
def test_a_scan_is_repeated_after_a_change_that_it_would_have_seen(bank, writes):
    run, clerk = bank.cluster.run, bank.clerk

    async def function(tx):
        runs.append(await scan(tx))
        if len(runs) == 1:
            await clerk.transact((), steps)
        tx.put(bank.ann, "") if writes else await tx.get(bank.ann)

    for steps, seen_by in CHANGES:  # noqa: B007
        repeated = []
        for name, scan in SCANS.items():  # noqa: B007
            run(clerk.transact((), [*[Delete(f"{{t}}/{key}") for key in "acz"], Put("{t}/b", ""), Put("{t}/d", "")]))
            runs = []
            run(clerk.transaction(function))
            repeated += [name] * (len(runs) - 1)
        assert repeated == seen_by.split()


@pytest.mark.knobs(page_keys=1)
def test_a_scan_has_the_writes_of_its_function_on_every_page(bank):
    stored = {f"{{t}}/{name}": "1" for name in "bdfhjlnp"}
    bank.cluster.run(bank.clerk.put_many(stored))
    expected = sorted((stored | {"{t}/a": "new", "{t}/c": "new", "{t}/k": "new", "{t}/o": "new", "{t}/f": "2"}).items())
    expected.remove(("{t}/h", "1"))

    async def function(tx):
        for name in "acko":
            tx.put("{t}/" + name, "new")
        tx.increment("{t}/f")
        tx.delete("{t}/h")
        tx.delete("{t}/absent")
        assert await listed(tx.items("{t}/")) == expected
        assert await listed(tx.items("{t}/", reverse=True)) == expected[::-1]
        assert await listed(tx.keys("{t}/", start="{t}/b", limit=3)) == ["{t}/b", "{t}/c", "{t}/d"]
        assert await listed(tx.keys("{t}/", limit=0)) == []
        return await tx.count("{t}/"), await tx.count("{t}/", end="{t}/c"), await tx.count("{t}/", end="{t}/")

    assert bank.cluster.run(bank.clerk.transaction(function)) == (len(expected), 2, 0)


@pytest.mark.slow
def test_a_rule_about_a_prefix_holds(bank):
    def book(number):
        async def function(tx):
            if await tx.count("booking/{ann}/") < 3:
                tx.put(f"booking/{{ann}}/{number}", "")
                tx.increment(bank.accounts[number % 3])

        return bank.clerk.transaction(function)

    bank.cluster.run(gatherResults([*map(book, range(12))]))
    assert bank.cluster.run(bank.clerk.count("booking/")) == 3 and sum(bank.balances()) == 33


def test_a_prefix_without_a_tag_is_refused_with_advice(bank):
    with pytest.raises(BadRequest, match=r"cannot scan the prefix 'booking/'.*a tag, which is a part in braces"):
        bank.cluster.run(bank.clerk.transaction(lambda tx: tx.count("booking/")))


# ── sizes and distances ────────────────────────────────────────────────────────────────────────────


@pytest.mark.long
def test_a_function_reads_and_writes_thousands_of_keys_and_more_than_4_mib(bank):
    values = {f"key{number}": "x" * 1500 for number in range(3000)}

    async def fill(tx):
        assert await tx.get_many(values) == {}
        for key, value in values.items():
            tx.put(key, value)

    bank.cluster.run(bank.clerk.transaction(fill))
    assert bank.cluster.run(bank.clerk.get_many(values, atomic=True)) == values


@pytest.mark.long
@pytest.mark.parametrize("delay", [0.002, 0.05])
def test_transactions_and_atomic_reads_succeed_over_32_groups(delay):
    with InspectedCluster(groups=32, members=1, controllers=1, shards=32) as cluster:
        clerk = cluster.clerk()
        values = dict.fromkeys({shard_of(f"key{number}", 32): f"key{number}" for number in range(500)}.values(), "1")
        assert len(values) == 32
        cluster.network(delay=(delay, delay))
        cluster.run(clerk.put_many(values, atomic=True))
        began = cluster.now
        assert cluster.run(clerk.get_many(values, atomic=True)) == values
        assert cluster.now - began < 2.0


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
@pytest.mark.parametrize("in_fragments", [False, True])
def test_a_group_keeps_its_leader_while_its_disks_take_long_for_a_large_entry(consensus, in_fragments):
    """The disks need 1.2 s for the command. Below feature level 3 it is one entry."""
    knobs = knobs_with() if in_fragments else knobs_with(large_bytes=1 << 30)
    with InspectedCluster(groups=1, controllers=1, shards=2, consensus=consensus, knobs=knobs) as cluster:
        clerk, inner = cluster.clerk(), cluster._open_cluster
        cluster.run(clerk.put_many({"{a}1": "", "{a}2": ""}))
        cluster.pass_time(0.3)
        soft_states = [inner.replica(name).soft_state for name in cluster.groups[100]]
        for name in cluster.groups[100]:
            disk = inner.disks(name)[0]
            disk.seconds, disk.bytes_per_second = (0.001, 0.001), (4 << 20) / 1.2
        cluster.run(clerk.put_many(dict.fromkeys(["{a}1", "{a}2"], bytes(2 << 20)), atomic=True))
        assert [inner.replica(name).soft_state for name in cluster.groups[100]] == soft_states
