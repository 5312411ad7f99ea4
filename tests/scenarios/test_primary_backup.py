"""The courses' tests of the primary/backup service and of its lock service, on a group of two (pair_lab).

``KvLab.run_checked`` also checks that all calls of a test are linearizable.
"""

from itertools import cycle

import pytest
from twisted.internet.defer import CancelledError, ensureDeferred

from tests.scenarios.kv_lab import GID
from tests.scenarios.lab_cluster import TIMEOUT_SECONDS, gather, hashed
from tests.scenarios.pair_lab import pair_test
from twisted_kv.simulation.world.world import one_of, shuffled
from twisted_kv.state_machine.commands import READS, Read
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.transport.protocol import ANSWERS, CTL_END_EPOCH, KV_READ, NotLeading

RETURN_SECONDS = 3.0


async def put_and_get(lab, clerk, **values):
    for key, value in values.items():
        await lab.recorded(clerk, "put", key, value)
    await check(lab, clerk, **values)


async def check(lab, clerk, **values):
    assert {key: await lab.recorded(clerk, "get", key) for key in values} == values


@pytest.mark.slow
@pair_test()
async def test_basic_fail(lab):
    """Single primary, add a backup, count RPCs to viewserver, primary failure, kill last server."""
    clerk = lab.clerk()
    await lab.stop(GID, 2)
    await lab.expect(1)
    await put_and_get(lab, clerk, a="1", b="2", c="3")

    await lab.start(GID, 2)
    await lab.expect(1, 2, RETURN_SECONDS)
    await put_and_get(lab, clerk, d="4")

    def requests():
        return sum(lab.traffic.served[endpoint] for endpoint in lab.endpoints(CONTROLLERS))

    before, begun = requests(), lab.clock.seconds()
    for number in range(100):
        await lab.recorded(clerk, "put", f"x{number}", "y")
    assert requests() - before <= 2 * (lab.clock.seconds() - begun) / 0.1 + 20

    await lab.stop(GID, 1)
    await lab.expect(2)
    await check(lab, clerk, a="1", b="2", c="3", d="4")

    await lab.stop(GID, 2)
    lab.cluster.wipe(lab.server(1))
    await lab.start(GID, 1)
    await lab.sleep(1.0)
    answers = []
    getting = clerk.get("a", timeout=TIMEOUT_SECONDS).addCallbacks(answers.append, lambda f: f.trap(CancelledError))
    await lab.sleep(2.0)
    getting.cancel()
    assert answers == []


@pytest.mark.slow
@pair_test()
async def test_at_most_once(lab):
    clerk, value = lab.clerk(), ""
    await lab.stop(GID, 2)
    lab.set_unreliable(True)
    for number in range(100):
        assert await lab.recorded(clerk, "put_hash", "counter", str(number)) == value
        value = hashed(value, str(number))
    await check(lab, clerk, counter=value)


@pytest.mark.slow
@pair_test(3)
async def test_fail_put(lab):
    clerk = lab.clerk()
    await put_and_get(lab, clerk, a="aa", b="bb", c="cc")
    await lab.stop(GID, 2)
    await put_and_get(lab, clerk, a="aaa")
    await lab.expect(1, 3, RETURN_SECONDS)
    await lab.stop(GID, 1)
    await put_and_get(lab, clerk, b="bbb")
    await lab.expect(3)
    await check(lab, clerk, a="aaa", b="bbb", c="cc")


async def same_at_backup(lab, calls):
    """Three clients make these calls on two keys; then the former backup has the values of the primary."""
    await gather([calls(lab.clerk(), number) for number in range(3)])
    lab.set_unreliable(False)
    primary, backup = await lab.expect_both(10.0)
    clerk = lab.clerk()
    values = {key: await lab.recorded(clerk, "get", key) for key in "01"}
    await lab.stop(GID, primary)
    await lab.expect(backup)
    await check(lab, clerk, **values)
    return values


async def concurrent_same(lab):
    end = lab.clock.seconds() + 5.0

    async def puts(clerk, number):
        while lab.clock.seconds() < end:
            await lab.recorded(clerk, "put", one_of(lab.rng, "01"), f"{number}/{lab.clock.seconds()}")

    assert all((await same_at_backup(lab, puts)).values())


@pytest.mark.long
@pair_test()
async def test_concurrent_same(lab):
    await concurrent_same(lab)


@pytest.mark.slow
@pair_test()
async def test_concurrent_same_unreliable(lab):
    lab.set_unreliable(True)
    await concurrent_same(lab)


@pytest.mark.slow
@pair_test()
async def test_concurrent_same_append(lab):
    async def appends(clerk, number):
        for count in range(50):
            await lab.recorded(clerk, "append", "0", f"<{number} {count}>")

    check_tokens((await same_at_backup(lab, appends))["0"], [50] * 3)


def check_tokens(value, counts):
    tokens = [tuple(map(int, token.split())) for token in value[1:-1].split("><")]
    for number, count in enumerate(counts):
        assert [each for client, each in tokens if client == number] == [*range(count)]


async def repeated_crash(lab, call):
    """For twenty seconds the servers crash in turn, for a second each. Return the number of calls of two clients."""
    end = lab.clock.seconds() + 20.0

    async def crash():
        nodes = cycle(shuffled(lab.rng, lab.nodes))  # independent choices could hit little else than the spare
        while lab.clock.seconds() < end:
            node = next(nodes)
            await lab.stop(GID, node)
            await lab.sleep(1.0)
            await lab.start(GID, node)
            await lab.sleep(1.0)

    async def calls(clerk, number):
        count = 0
        while lab.clock.seconds() < end:
            await call(clerk, number, count)
            await lab.sleep(0.05)
            count += 1
        return count

    _, *counts = await gather([crash(), calls(lab.clerk(), 0), calls(lab.clerk(), 1)])
    await put_and_get(lab, lab.clerk(), aaa="bbb")
    assert min(counts) > 10 and max(map(lab.epoch, lab.nodes)) > 4
    return counts


@pytest.mark.long
@pair_test(3, 2000)
async def test_repeated_crash(lab):
    values = ["", ""]

    async def put_hash(clerk, number, count):
        assert await lab.recorded(clerk, "put_hash", str(number), str(count)) == values[number]
        values[number] = hashed(values[number], str(count))

    await repeated_crash(lab, put_hash)
    await check(lab, lab.clerk(), **{"0": values[0], "1": values[1]})


@pytest.mark.long
@pair_test(3, 2000)
async def test_repeated_crash_unreliable(lab):
    lab.set_unreliable(True)

    def append(clerk, number, count):
        return lab.recorded(clerk, "append", "0", f"<{number} {count}>")

    counts = await repeated_crash(lab, append)
    check_tokens(await lab.recorded(lab.clerk(), "get", "0"), counts)


async def read_at_old_primary(lab, seconds, meanwhile):
    """Server 1 reaches only clients. A read arrives there after some seconds, in which its clock has stood still."""
    old = lab.server(1)
    await put_and_get(lab, lab.clerk(), a="1")
    lab.partition([old], [*lab.controllers, *map(lab.server, lab.nodes[1:])])
    lab.cluster.pause(old, frozen=True)
    network = lab.cluster.hub.at(lab._world.host("late client"))
    answer = network.call(lab.endpoints(GID)[0], KV_READ, READS.encode(Read(("a",))), TIMEOUT_SECONDS)
    await gather([meanwhile(), lab.sleep(seconds)])
    assert lab.cluster.replica(old).is_leader
    lab.cluster.resume(old)
    assert isinstance(ANSWERS.decode(await answer), NotLeading)


@pytest.mark.slow
@pair_test()
async def test_partition1(lab):
    """The old primary does not serve gets."""

    async def meanwhile():
        await lab.expect(2)
        await put_and_get(lab, lab.clerk(), a="111")

    await read_at_old_primary(lab, 4.0, meanwhile)
    await check(lab, lab.clerk(), a="111")


@pytest.mark.slow
@pair_test(3)
async def test_partition2(lab):
    """A partitioned old primary does not complete gets, also when the next primary is gone too."""

    async def meanwhile():
        await lab.expect(2, 3, RETURN_SECONDS)
        await put_and_get(lab, lab.clerk(), a="2")
        await lab.stop(GID, 2)
        await lab.expect(3)

    await read_at_old_primary(lab, 5.0, meanwhile)
    await check(lab, lab.clerk(), a="2")


@pytest.mark.slow
@pair_test()
async def test_both_ask_and_one_goes_on(lab):
    lab.partition([lab.server(1)], [lab.server(2)])
    await lab.until(lambda: lab.epoch(1) == lab.epoch(2) == 1 and lab.view(), 2.0)
    assert lab.traffic.attempts[CTL_END_EPOCH] >= 3
    assert sorted(lab.status(node)["voter"] for node in lab.nodes) == [False, True]
    await put_and_get(lab, lab.clerk(), a="1")


# ── the lock service: a lock is a key, unlocking deletes it ────────────────────────────────────────


def die_before_the_answer(lab):
    """Kill the primary when it has executed its next entry."""

    def on_crash_point(point, name):
        if (point, name) == ("before commit", lab.server(1)):
            lab.cluster.on_crash_point = lambda point, name: None
            lab.cluster.kill(name)

    lab.cluster.on_crash_point = on_crash_point


@pytest.mark.slow
@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("second_acts", [False, True])
def test_primary_fails_just_before_reply(tmp_path, consensus, is_held, second_acts):
    """A repeated unlock returns what the lost answer had, also if another client has locked in between."""

    async def scenario(lab):
        (host, first), second = lab.clerk_with_host(), lab.clerk()
        await first.put("lock" if is_held else "other", "first", timeout=TIMEOUT_SECONDS)
        die_before_the_answer(lab)
        lab.partition([host], [lab.server(2)])
        unlocking = first.delete("lock", timeout=TIMEOUT_SECONDS)
        await lab.expect(2, seconds=2.0)
        if second_acts:
            await second.put("lock", "second", if_revision=0, timeout=TIMEOUT_SECONDS)
        lab.heal()
        assert await unlocking == is_held
        assert await second.get("lock", None, timeout=TIMEOUT_SECONDS) == ("second" if second_acts else None)

    pair_test()(scenario)(consensus, tmp_path)


@pytest.mark.slow
@pair_test()
async def test_concurrent_counts(lab):
    """Two clients lock and unlock while the primary is killed: one more lock than unlocks has succeeded, or none."""
    end, counts = lab.clock.seconds() + 4.0, {"lock": 0, "unlock": 0}

    async def calls(clerk):
        while lab.clock.seconds() < end:
            if lab.rng.random() < 0.5:
                changed = await clerk.delete("lock", timeout=TIMEOUT_SECONDS)
                counts["unlock"] += changed
            else:
                changed = await clerk.increment("lock", timeout=TIMEOUT_SECONDS) == 1
                counts["lock"] += changed

    clients = ensureDeferred(gather([calls(lab.clerk()), calls(lab.clerk())]))
    await lab.sleep(2.0)
    await lab.stop(GID, 1)
    await clients
    is_held = await lab.clerk().get("lock", None, timeout=TIMEOUT_SECONDS) is not None
    assert counts["lock"] - counts["unlock"] == is_held and counts["lock"] > 10
