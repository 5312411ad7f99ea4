"""Every party advances under much long work (docs/internals/design.md, "Request scheduling")."""

from functools import partial
from itertools import count, islice

import pytest
from twisted.internet.defer import DeferredList, ensureDeferred

from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import Get, Increment, Put
from twisted_kv.client.batching import batcher
from twisted_kv.errors import KVError, OutcomeUnknown, Overloaded, Unavailable, WrongType
from twisted_kv.replica.handlers import long_work
from twisted_kv.replica.handlers.long_parts import LongParts
from twisted_kv.replica.handlers.transaction_handlers import TransactionHandlers
from twisted_kv.state_machine.commit_commands import WaitRequest
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.slices import KEY_WORK
from twisted_kv.state_machine.transactions import READ_STEP, Step, Transaction

SHARDS, KEYS, TAG = 16, 12, "{busy}"
SLOW_DELETION = pytest.mark.knobs(step_work=KEY_WORK, deleted_keys=1)

pytestmark = pytest.mark.knobs(long_keys=8, many_steps=2, slice_work=10 * KEY_WORK, pause_seconds=0.02)


class Store:
    """Two groups, in which a transaction of KEYS keys is long and takes about 0.3 s."""

    def __init__(self, cluster):
        self.cluster, self.run, self.clerk = cluster, cluster.run, cluster.clerk()
        self.owners = self.run(cluster.controller_clerk().query()).shards
        self.gid = self.owners[shard_of(TAG, SHARDS)]
        (self.other_gid,) = {*self.owners} - {self.gid}
        self.wait_until(lambda: all(self.machine(gid).level >= 3 for gid in self.owners), 30)
        self.is_running = True

    def machine(self, gid=0):
        return self.cluster.member(self.cluster.groups[gid or self.gid][0]).machine

    def wait_until(self, condition, seconds):
        assert self.cluster.pass_until(condition, seconds)

    def puts(self, prefix, *gids, number=KEYS):
        """Return steps in these groups. The first group coordinates them."""

        def keys_in(gid):
            return (key for n in count() if self.owners[shard_of(key := f"{prefix}{n}", SHARDS)] == gid)

        return [Put(key, "x") for gid in gids for key in islice(keys_in(gid), number // len(gids))]

    def slow_down_disk(self, seconds, gid=0):
        log_disk = self.cluster.leading_member(gid or self.gid).log_disk
        log_disk.seconds = (seconds, seconds)

    def repeat(self, call, pause=0):
        """Let a new Clerk make a call again and again."""

        async def repeat(clerk):
            while self.is_running:
                try:
                    await call(clerk)
                    await self.cluster.sleep(pause)
                except KVError:
                    await self.cluster.sleep(0.1)

        self.cluster.start(repeat(self.cluster.clerk()))

    def keep_busy(self, *all_steps):
        """Let a caller for each list of steps repeat its transaction."""
        for steps in all_steps:
            self.repeat(lambda clerk, steps=steps: clerk.transact((), steps, timeout=30))

    def keep_shard_held(self):
        self.keep_busy(*[self.puts(f"{TAG}{number}/", self.gid) for number in range(4)])
        self.wait_until(lambda: self.machine().held, 5)


@pytest.fixture
def store(knobs):
    with InspectedCluster(groups=2, members=1, controllers=1, shards=SHARDS, knobs=knobs) as cluster:
        store = Store(cluster)
        yield store
        store.is_running = False


def test_a_configuration_waits_for_one_long_write(store):
    store.keep_shard_held()
    shard = next(shard for shard, gid in enumerate(store.owners) if gid == store.other_gid)
    num = store.run(store.cluster.controller_clerk().move(shard, store.gid)).num
    store.wait_until(lambda: store.machine().configuration.num == num, 1)


def test_a_new_client_takes_a_lease_in_a_shard_that_is_nearly_always_held_and_it_expires(store):
    store.keep_shard_held()
    lease = store.run(store.clerk.lease(3))
    store.run(store.clerk.put(TAG, "", lease=lease, timeout=2))
    lease.close()
    store.wait_until(lambda: not store.machine().count_leased(TAG, lease.number), 5)


def other_tags(store):
    """Return a tag of each shard of the busy group but that of TAG."""
    tags = {shard_of(tag := f"{{other{number}}}", SHARDS): tag for number in range(100)}
    return [tag for shard, tag in tags.items() if store.owners[shard] == store.gid and shard != shard_of(TAG, SHARDS)]


def test_many_keys_of_one_shard_expire_while_another_one_is_nearly_always_held(store):
    tag = other_tags(store)[0]
    for number in range(20):
        store.run(store.clerk.put(f"{tag}{number}", "", ttl=3))
    store.keep_shard_held()
    store.cluster.pass_time(4.5)
    assert store.run(store.clerk.count(tag)) == 0


@pytest.mark.knobs(pause_seconds=0.05)
@pytest.mark.parametrize("due", [5, 40])
def test_a_key_expires_during_a_long_hold_beside_a_shard_with_many_due_keys(store, due):
    """Five keys are more than one piece, and forty need a hold of their own."""
    _, crowded, quiet, *_ = sorted(other_tags(store), key=lambda tag: shard_of(tag, SHARDS))
    call = store.cluster.start(store.clerk.transact((), store.puts(TAG, store.gid, number=600), timeout=60))
    store.wait_until(lambda: store.machine().held, 20)
    store.run(DeferredList([store.clerk.put(f"{crowded}{number}", "", ttl=1) for number in range(due)]))
    store.run(store.clerk.put(quiet, "", ttl=1))
    replica = store.cluster.leading_member(store.gid).replica
    logged = replica.applied
    store.cluster.pass_time(3)
    assert replica.applied - logged < 20
    assert store.run(store.clerk.count(quiet)) == 0 and shard_of(TAG, SHARDS) in store.machine().held
    store.run(call)
    store.cluster.pass_time(3)
    assert store.run(store.clerk.count(crowded)) == 0


def test_a_transaction_that_has_its_locks_votes_between_two_holds(store):
    steps = [*store.puts("home", store.other_gid, number=1), Put(TAG, "")]
    store.run(store.clerk.transact((), steps))
    store.slow_down_disk(0.05)
    store.keep_shard_held()
    for _ in range(5):
        store.run(store.clerk.transact((), steps, timeout=10))
    assert store.machine(store.other_gid).cross_shard.aborted == 0


def test_calls_with_a_range_go_before_the_next_hold(store):
    store.run(store.clerk.put(f"{TAG}small/1", ""))
    store.keep_shard_held()
    assert store.run(store.clerk.count(f"{TAG}small/", timeout=1)) == 1
    assert store.run(store.clerk.delete_prefix(f"{TAG}small/", timeout=1)) == 1


def test_a_transaction_completes_its_locks_before_the_calls_that_wait_for_them(store):
    steps, took = store.puts("key", store.gid, number=60), []
    store.slow_down_disk(0.1)
    for readers in ((), steps[::6]):
        for step in readers:
            store.repeat(lambda clerk, key=step.key: clerk.get(key), pause=0.05)
        store.wait_until(lambda: not store.machine().cross_shard.has_locks, 5)
        began = store.cluster.now
        store.run(store.clerk.transact((), steps, timeout=30))
        took.append(store.cluster.now - began)
    assert took[1] < 1.5 * took[0]


def test_large_text_that_is_not_ascii_waits_for_a_permit_and_is_refused_in_time(store):
    clerks = [store.cluster.clerk() for _ in range(10)]
    for clerk in clerks:
        store.run(clerk.put(TAG, ""))
    store.slow_down_disk(0.05)
    calls = [clerk.put(TAG, "中" * 230_000, timeout=1.2) for clerk in clerks]
    results = store.run(DeferredList(calls, consumeErrors=True))
    assert {succeeded or result.type for succeeded, result in results} == {True, Overloaded}


@pytest.mark.parametrize(
    "work",
    [
        "one shard",
        "large",
        "all shards",
        *[pytest.param(each, marks=SLOW_DELETION) for each in ("deletion", "deletion with a large value")],
    ],
)
def test_a_large_value_does_not_wait_for_unrelated_long_work(store, work):
    """Nor does it wait behind another large value that has to wait for that work."""
    (free, other, *_), large = other_tags(store), "x" * 700_000
    steps = store.puts("key" if work == "all shards" else TAG, store.gid, number=400)
    if work.startswith("deletion"):
        store.run(store.clerk.transact((), steps, timeout=60))
        deletion = (Step("d", TAG, end=TAG + "~"), Step("p", TAG, large if "large" in work else ""))
        call = store.clerk.router.execute(TAG, Transaction((), deletion), 60)
    else:
        call = store.clerk.transact((), [*steps, Put(TAG, large if work == "large" else "")], timeout=60)
    store.wait_until(lambda: store.machine().held, 20)
    related = [store.cluster.clerk().put(TAG, large, ttl=ttl, timeout=60) for ttl in (None, 100)]
    store.cluster.pass_time(0.1)
    clerk = store.cluster.clerk()
    store.run(clerk.put(free, large))
    store.run(clerk.put(free, large, ttl=100))
    store.run(clerk.put_many({free: large, other: ""}, atomic=True))
    assert not call.called
    store.run(DeferredList([call, *related], fireOnOneErrback=True))


def test_a_large_value_leaves_the_keys_lane_when_its_shard_is_released(store, monkeypatch):
    """The hold begins while the value waits for its permit."""
    other, clerk, other_clerk = other_tags(store)[0], store.cluster.clerk(), store.cluster.clerk()
    store.run(clerk.put(TAG, ""))
    store.run(other_clerk.put(other, ""))
    full_lanes, blocked = long_work._full_lanes, [long_work.Lane.VALUES]
    monkeypatch.setattr(long_work, "_full_lanes", lambda *given: full_lanes(*given) + blocked)
    put = clerk.put(TAG, "x" * 700_000)
    store.cluster.pass_time(0.1)
    holder = store.clerk.transact((), store.puts(TAG, store.gid, number=150), timeout=60)
    store.wait_until(lambda: store.machine().held, 5)
    unrelated = other_clerk.transact((), store.puts(other, store.gid, number=1000), timeout=60)
    store.cluster.pass_time(0.1)
    blocked.clear()
    store.keep_busy(store.puts(other, store.gid))  # its arrival makes the leader give out permits
    began = store.cluster.now
    store.run(put)
    assert store.cluster.now - began < 3
    assert holder.called and not unrelated.called
    store.run(unrelated)


def test_a_large_value_for_a_held_shard_is_refused_in_time(store):
    store.run(store.clerk.put(TAG, ""))
    store.keep_busy(store.puts(TAG, store.gid, number=600))
    store.wait_until(lambda: store.machine().held, 20)
    with pytest.raises(Overloaded):
        store.run(store.clerk.put(TAG, "x" * 700_000, timeout=1.5))


def test_a_large_value_does_not_wait_for_one_that_needs_a_dead_group(store):
    store.cluster.kill(store.cluster.leader(store.other_gid))
    store.keep_busy([Put(TAG, "x" * 700_000), *store.puts("far", store.other_gid, number=1)])
    store.wait_until(lambda: store.machine().cross_shard.coordinated(), 5)
    store.run(store.clerk.put(other_tags(store)[0], "x" * 700_000, timeout=1))


def test_a_large_value_that_waits_for_a_lock_keeps_no_permit(store):
    store.gid, store.other_gid = sorted([store.gid, store.other_gid])  # the order in which they lock
    (locked, free), large = store.puts("here", store.gid, number=2), "x" * 700_000
    steps = [locked, *store.puts("there", store.other_gid, number=1)]
    store.run(store.clerk.transact((), [free, *steps]))
    store.cluster.kill(store.cluster.leader(store.other_gid))
    store.keep_busy(steps)
    store.cluster.pass_time(0.1)
    store.repeat(lambda clerk: clerk.put(locked.key, large))
    store.cluster.pass_time(0.1)
    store.run(store.clerk.put(free.key, large, timeout=0.3))


@pytest.mark.slow
@pytest.mark.parametrize(("groups", "putters"), [(1, 1), (2, 3)])
def test_large_values_and_long_transactions_on_one_key_do_not_wait_for_each_other(store, groups, putters):
    store.gid, store.other_gid = gids = sorted([store.gid, store.other_gid])
    (shared,) = store.puts("shared", store.gid, number=1)
    store.keep_busy(*[[shared, *store.puts(f"{n}/", *gids[:groups], number=24 // groups)] for n in range(6)])
    store.cluster.pass_time(1)
    puts = [store.cluster.clerk().put(shared.key, "x" * 700_000, timeout=10) for _ in range(putters)]
    store.run(DeferredList(puts, fireOnOneErrback=True, consumeErrors=True))


@pytest.mark.slow
@pytest.mark.parametrize("has_range", [False, True])
def test_a_long_read_goes_before_the_next_lock_on_its_key(store, has_range):
    store.gid, store.other_gid = sorted([store.gid, store.other_gid])  # the order in which they lock
    tag = other_tags(store)[0]
    keys = [step.key for step in store.puts(tag, store.gid)]
    store.run(store.clerk.put_many(dict.fromkeys(keys, "x")))
    store.slow_down_disk(0.1, store.other_gid)
    store.keep_busy(*[[Put(keys[0], "x"), *store.puts(f"{n}/", store.other_gid, number=1)] for n in range(4)])
    store.cluster.pass_time(0.5)
    steps = [Step(READ_STEP, tag, end=tag + "~")] if has_range else [Step(READ_STEP, key) for key in keys]
    for _ in range(5):
        store.run(store.clerk.router.read_steps(tag, Transaction((), tuple(steps)), 2))


def calls_on_one_key(store, tag, name, timeout):
    """Return kind → a call for a Clerk. All but "hold" use the same key; that one only holds its shard."""
    prefix = f"{tag}shared/"
    key, own = f"{prefix}0", [f"{prefix}{name}/{number}" for number in range(KEYS - 1)]
    near, far = (
        [step.key for step in store.puts(f"{name}/", gid, number=KEYS - 1)] for gid in (store.gid, store.other_gid)
    )
    two_groups = [key, *near[: KEYS // 2], *far[: KEYS // 2]]

    def write(*keys):
        return lambda clerk: clerk.transact((), [Put(each, "x") for each in keys], timeout=timeout)

    def change(*keys):
        async def function(tx):
            await tx.get_many(keys)
            for each in keys:
                tx.put(each, "y")

        return lambda clerk: clerk.transaction(function, timeout=timeout)

    async def get(clerk):
        await clerk.get(key, None, timeout=timeout)
        await store.cluster.sleep(0.02)

    async def delete(clerk):
        await clerk.put_many(dict.fromkeys(own, "x"), timeout=timeout)
        await clerk.delete_prefix(prefix, timeout=timeout)

    return {
        "get": get,
        "put": lambda clerk: clerk.put(key, "x", timeout=timeout),
        "transaction": write(far[0], key),
        "function": change(far[0], key),
        "long in a shard": write(key, *own),
        "long in a group": write(key, *near),
        "long in two groups": write(*two_groups),
        "long function": change(key, *own),
        "long function in two groups": change(*two_groups),
        "long read": lambda clerk: clerk.get_many([key, *own], atomic=True, timeout=timeout),
        "deletion": delete,
        "large value": lambda clerk: clerk.put(key, "x" * 700_000, timeout=timeout),
        "hold": write(*[f"{tag}other/{name}/{number}" for number in range(KEYS)]),
    }


def check_beside_streams(store, streams, kinds=None):
    """Let four callers repeat each kind in ``streams``. A call of each of ``kinds`` must finish, and so must theirs."""
    tag, streams, finished = other_tags(store)[0], streams.split("+"), set()
    for gid in (store.gid, store.other_gid):
        store.slow_down_disk(0.02, gid)

    async def note_end(number, call, clerk):
        await call(clerk)
        finished.add(number)

    for number, kind in enumerate(4 * streams):
        store.repeat(partial(note_end, number, calls_on_one_key(store, tag, number, 30)[kind]))
    store.cluster.pass_time(0.5)
    calls = calls_on_one_key(store, tag, "single", 10)
    for kind in kinds or calls:
        store.run(ensureDeferred(calls[kind](store.cluster.clerk())))
    finished.clear()
    store.wait_until(lambda: len(finished) == 4 * len(streams), 10)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("streams", "kind"),
    [
        ("long in a shard", "transaction"),
        ("long read", "transaction"),
        ("hold+put", "transaction"),
        ("long in two groups", "long function"),
    ],
)
def test_a_transaction_does_not_starve_on_a_key_of_long_calls(store, streams, kind):
    check_beside_streams(store, streams, [kind])


@pytest.mark.long
@pytest.mark.parametrize("locks_first", [True, False])
@pytest.mark.parametrize(
    "streams",
    [
        *("get", "put", "transaction", "function", "long in a shard", "long in a group", "long in two groups"),
        *("long function", "long function in two groups", "long read", "deletion", "large value"),
        *("hold+get", "hold+put", "hold+long read", "hold+large value"),
    ],
)
def test_no_kind_of_call_starves_another_one_on_the_same_key(store, streams, locks_first):
    """This does not hold yet for holds together with a stream of transactions in two groups.

    Each lock then lasts for several holds. A call that waits behind a few of them outlasts its request, and its next
    request begins at the end of the queue.
    """
    store.gid, store.other_gid = sorted([store.gid, store.other_gid], reverse=not locks_first)
    check_beside_streams(store, streams)


@pytest.mark.knobs(long_keys=1000, many_steps=250)
def test_decisions_that_share_a_slow_command_match_the_model(store):
    """The cluster's checks fail if another group finishes a transaction before that command has ended."""
    steps = [store.puts(f"{number}/", store.other_gid, store.gid, number=2) for number in range(40)]
    assert all(
        succeeded for succeeded, _ in store.run(DeferredList([store.clerk.transact((), each) for each in steps]))
    )


def lock_for_a_group_that_is_down(store, key):
    """Leave a lock on a key of the busy group, whose coordinator shard does not answer."""
    steps = [*store.puts("home", store.other_gid, number=1), Put(key, "x")]
    store.run(store.clerk.transact((), steps))
    store.wait_until(lambda: not store.machine().cross_shard.has_locks, 5)
    store.cluster.start(store.cluster.clerk().transact((), steps).addErrback(lambda _: None))
    store.wait_until(lambda: store.machine().cross_shard.has_locks, 5)
    store.cluster.kill(store.cluster.leader(store.other_gid))
    store.cluster.pass_time(2)


@pytest.mark.knobs(lane_pieces=1)
def test_long_reads_behind_the_lock_of_a_group_that_is_down_keep_no_permit(store):
    keys, free = [step.key for step in store.puts(TAG, store.gid)], store.puts(other_tags(store)[0], store.gid)
    store.run(store.clerk.transact((), free))
    lock_for_a_group_that_is_down(store, keys[0])
    for _ in range(3):
        store.repeat(lambda clerk: clerk.get_many(keys, atomic=True))
    store.cluster.pass_time(1)
    for _ in range(3):
        store.run(store.clerk.transact((), free, timeout=2))


def test_a_long_call_behind_the_lock_of_a_group_that_is_down_lets_the_next_one_of_its_batch_pass(store):
    blocked, free = store.puts(TAG, store.gid), store.puts(f"{TAG}free/", store.gid)
    store.run(store.clerk.transact((), free))
    lock_for_a_group_that_is_down(store, blocked[0].key)
    store.clerk.transact((), blocked, timeout=20).addErrback(lambda _: None)
    store.run(store.clerk.transact((), free, timeout=6))


def test_a_short_transaction_passes_a_locked_one_of_its_batch_with_which_it_would_be_long(store):
    blocked, free = store.puts(TAG, store.gid, number=6), store.puts(f"{TAG}free/", store.gid, number=6)
    store.run(store.clerk.transact((), free))
    lock_for_a_group_that_is_down(store, blocked[0].key)
    store.clerk.transact((), blocked, timeout=20).addErrback(lambda _: None)
    store.run(store.clerk.transact((), free, timeout=1))


def test_a_long_deletion_passes_a_locked_call_of_its_batch(store):
    store.run(store.clerk.transact((), store.puts(f"{TAG}free/", store.gid)))
    lock_for_a_group_that_is_down(store, TAG)
    store.clerk.put(TAG, "", timeout=20).addErrback(lambda _: None)
    assert store.run(store.clerk.delete_prefix(f"{TAG}free/", timeout=1)) == KEYS


def test_a_write_with_a_large_result_is_not_reported_as_locked_beside_a_locked_and_a_long_call(store, monkeypatch):
    keys = [f"{TAG}large{number}" for number in range(3)]
    store.run(store.clerk.put_many(dict.fromkeys(keys, "x" * 1_500_000)))
    lock_for_a_group_that_is_down(store, TAG)
    monkeypatch.setattr(long_work.LongWork, "_give_permits", lambda _: None)  # there is no permit
    began = store.cluster.now
    store.clerk.put(TAG, "", timeout=20).addErrback(lambda _: None)
    call = store.clerk.transact((), [Increment(f"{TAG}count"), *map(Get, keys)])
    store.clerk.transact((), store.puts(f"{TAG}long/", store.gid), timeout=20).addErrback(lambda _: None)
    assert store.run(call).results[0] == 1 and store.cluster.now < began + 1


def test_the_steps_of_a_transaction_go_between_the_fragments_of_a_large_value(store):
    steps = [*store.puts("home", store.other_gid, number=1), *store.puts("far", store.gid)]
    store.run(store.clerk.transact((), [*steps, Put(TAG, "")]))
    store.run(store.clerk.put(TAG, ""))
    store.wait_until(lambda: not store.machine().cross_shard.has_locks, 5)
    store.slow_down_disk(0.1)
    large = store.cluster.start(store.clerk.put(TAG, "x" * 2_000_000))
    store.cluster.pass_time(0.1)
    call = store.cluster.start(store.clerk.transact((), steps))
    store.wait_until(lambda: store.machine().cross_shard.has_locks, 0.5)
    store.run(DeferredList([large, call], fireOnOneErrback=True))


@pytest.mark.pure
def test_a_transaction_that_locks_in_several_requests_votes_on_each_shard_once(store, monkeypatch):
    cross_shard, votes = store.machine().cross_shard, []
    vote = type(cross_shard).vote
    monkeypatch.setattr(type(cross_shard), "vote", lambda *arguments: votes.append(arguments[3]) or vote(*arguments))
    store.slow_down_disk(0.4)
    store.run(store.clerk.transact((), store.puts("key", store.gid, number=60), timeout=30))
    assert max(map(votes.count, votes)) == 1


@pytest.mark.pure
def test_a_leader_forgets_the_half_locked_part_of_an_aborted_transaction(store, monkeypatch):
    kept, take = [], LongParts.take_unfinished
    monkeypatch.setattr(LongParts, "take_unfinished", lambda own, step: kept.append(own._unfinished) or take(own, step))
    store.slow_down_disk(0.4)
    steps = [*store.puts("home", store.other_gid, number=1), *store.puts("far", store.gid, number=60)]
    store.clerk.transact((), steps, timeout=2).addErrback(lambda _: None)
    store.wait_until(lambda: store.machine().cross_shard.has_locks, 5)
    store.cluster.partition(store.cluster.groups[store.gid], store.cluster.groups[store.other_gid])
    store.cluster.pass_time(10)
    assert any(kept)
    store.cluster.heal()
    store.cluster.settle()
    assert not any(kept)


@pytest.mark.pure
def test_an_older_clerk_that_waits_in_short_requests_is_not_refused(store, monkeypatch):
    """It does not say how much time its call has left."""
    monkeypatch.setattr(batcher, "WaitRequest", lambda kind, body, *_: WaitRequest(kind, body, 0.1))
    calls = [store.clerk.transact((), store.puts(f"{number}/", store.gid), timeout=60) for number in range(12)]
    assert all(succeeded for succeeded, _ in store.run(DeferredList(calls, consumeErrors=True)))


@pytest.mark.pure
def test_a_group_that_slows_down_writes_begins_no_long_part_of_another_home(store, monkeypatch):
    def refuse(size):
        raise Overloaded("a member catches up", 0.1)

    replica = store.cluster.leading_member(store.gid).replica
    steps = [*store.puts("home", store.other_gid, number=1), *store.puts("far", store.gid)]
    with monkeypatch.context() as patch:
        patch.setattr(replica, "throttle_write", refuse)
        call = store.cluster.start(store.clerk.transact((), steps))
        assert not store.cluster.pass_until(lambda: store.machine().cross_shard.has_locks, 1)
    store.run(call)


@pytest.mark.slow
@pytest.mark.parametrize("groups", [1, 2])
def test_many_long_transactions_commit_one_after_the_other(store, groups):
    gids = (store.gid, store.other_gid)[:groups]
    calls = [store.clerk.transact((), store.puts(f"{number}/", *gids), timeout=60) for number in range(25)]
    assert all(succeeded for succeeded, _ in store.run(DeferredList(calls, consumeErrors=True)))
    assert store.machine().cross_shard.aborted == 0


@pytest.mark.knobs(lane_pieces=1)
@pytest.mark.parametrize("has_range", [False, True])
def test_the_long_calls_of_one_batch_do_not_wait_behind_all_later_calls_of_their_clerk(store, has_range):
    """A later call may begin while the rest of the batch is sent again, so the two kinds take turns."""
    prefixes, finished = [f"{TAG}{number}/" for number in range(9)], []

    def call(prefix):
        steps = store.puts(prefix, store.gid)
        writing = store.clerk.delete_prefix(prefix) if has_range else store.clerk.transact((), steps)
        return writing.addCallback(lambda _: finished.append(prefix))

    for prefix in prefixes:
        store.run(store.clerk.transact((), store.puts(prefix, store.gid)))
    store.slow_down_disk(0.1)
    calls = [call(prefix) for prefix in prefixes[:3]]
    for prefix in prefixes[3:]:
        store.cluster.pass_time(0.02)
        calls.append(call(prefix))
    store.run(DeferredList(calls, fireOnOneErrback=True))
    assert {*prefixes[:3]} <= {*finished[:5]}


def test_what_cannot_begin_in_time_is_refused_and_has_no_effect(store):
    calls = [store.cluster.clerk().transact((), store.puts(f"{n}/", store.gid), timeout=6) for n in range(25)]
    results = store.run(DeferredList(calls, consumeErrors=True))
    assert {result.type for succeeded, result in results if not succeeded} == {Overloaded}
    assert store.run(store.clerk.count("")) == KEYS * sum(succeeded for succeeded, _ in results) > 0


@pytest.mark.slow
@pytest.mark.parametrize("is_value", [False, True])
def test_what_cannot_begin_in_time_is_refused_also_if_the_callers_share_a_clerk(store, is_value):
    def write(number):
        if is_value:
            return store.clerk.put(f"{TAG}{number}", "x" * 700_000, timeout=6)
        return store.clerk.transact((), store.puts(f"{number}/", store.gid), timeout=6)

    store.run(write("first"))
    store.slow_down_disk(0.03)
    store.cluster.network(delay=(0.05, 0.05))
    results = store.run(DeferredList([write(number) for number in range(60)], consumeErrors=True))
    assert {result.type for succeeded, result in results if not succeeded} == {Overloaded}
    assert sum(succeeded for succeeded, _ in results) > 3


def test_a_large_value_for_a_dead_group_is_unavailable_after_a_slow_one(store):
    store.slow_down_disk(0.1)
    store.run(store.clerk.put(TAG, "x" * 700_000))
    store.cluster.kill(store.cluster.leader(store.gid))
    with pytest.raises((Unavailable, OutcomeUnknown)) as failure:
        store.run(store.clerk.put(TAG, "x" * 700_000, timeout=3))
    assert "behind other calls" not in failure.value.text


def test_a_transaction_is_not_aborted_while_another_group_locks_its_keys(store):
    steps = [*store.puts("home", store.gid, number=1), *store.puts("far", store.other_gid, number=50)]
    store.slow_down_disk(0.4, store.other_gid)
    began = store.cluster.now
    store.run(store.clerk.transact((), steps, timeout=30))
    assert store.cluster.now > began + 2 and store.machine().cross_shard.aborted == 0


def test_transactions_that_need_a_group_which_is_down_do_not_keep_the_permits(store):
    store.cluster.kill(store.cluster.leader(store.other_gid))
    store.keep_busy(*[store.puts(f"{n}/", store.gid, store.other_gid, number=24) for n in range(6)])
    store.cluster.pass_time(5)
    store.run(store.clerk.transact((), store.puts(TAG, store.gid), timeout=3))


def send_very_large_transactions(store):
    """Keep three transactions of 2 MB going. At that size, their coordinator waits 15 s longer for each vote."""
    for number in range(3):
        *steps, last = store.puts(f"{number}/", store.gid, store.other_gid)
        store.keep_busy([*steps, Put(last.key, "x" * 2_000_000)])


def test_very_large_transactions_for_a_dead_group_let_a_call_with_the_default_timeout_begin(store):
    store.cluster.kill(store.cluster.leader(store.other_gid))
    send_very_large_transactions(store)
    store.cluster.pass_time(0.5)
    store.run(store.clerk.transact((), store.puts(TAG, store.gid)))


@pytest.mark.pure
def test_very_large_transactions_for_a_slow_group_that_answers_do_not_begin_together(store, monkeypatch):
    lock = TransactionHandlers._lock

    async def lock_slowly(handlers, command, is_own):
        await store.cluster.sleep(0 if is_own else 8)
        return await lock(handlers, command, is_own)

    monkeypatch.setattr(TransactionHandlers, "_lock", lock_slowly)
    send_very_large_transactions(store)
    store.cluster.pass_time(7)
    assert len(store.machine().cross_shard.coordinated()) == 1


def test_the_text_of_a_key_does_not_change_a_stored_refusal(store):
    """Members of all versions must store the same one."""
    key = "log/the results have more than 16777216 bytes"
    store.run(store.clerk.put(key, "text"))
    with pytest.raises(WrongType):
        store.run(store.clerk.transact((), [Increment(key), Put("one", ""), Put("two", "")]))
