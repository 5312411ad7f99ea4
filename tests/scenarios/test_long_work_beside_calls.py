"""Long work holds only what it touches (docs/internals/design.md, "Long-running work"): whole clusters, virtual time.

At the end of each test, the cluster's checkers have compared every command with the model, and all members' data.
"""

from itertools import count, pairwise

import pytest
from twisted.internet.defer import gatherResults

from tests.scenarios.test_two_phase_commit import results_of_suite
from tests.support.inspected_cluster import InspectedCluster
from tests.support.settings import knobs_with
from twisted_kv import Get, Increment, Is, Put
from twisted_kv.errors import WrongType
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.slices import KEY_WORK, SLICE_WORK
from twisted_kv.state_machine.transactions import Step, Transaction

SHARDS, GID = 32, 100
NAMES = [f"{{large}}/{number:03}" for number in range(200)]
HELD = shard_of(NAMES[0], SHARDS)
OTHER = next(key for number in count() if shard_of(key := f"other{number}", SHARDS) != HELD)
DELETION = Transaction((), (Step("d", "{large}/", end="{large}0"),))

SLOW = {"long_keys": 20, "slice_work": 10 * KEY_WORK, "pause_seconds": 0.01, "step_work": KEY_WORK, "deleted_keys": 1}

pytestmark = pytest.mark.knobs(**SLOW)


class Store:
    """One group of three, in which the work on NAMES takes about two seconds."""

    def __init__(self, cluster):
        self.cluster, self.large, self.light = cluster, cluster.clerk(), cluster.clerk()
        self.run = cluster.run
        self.run(self.large.put_many(dict.fromkeys(NAMES, "v")))
        self.run(self.light.put(OTHER, "0"))
        self.wait_until(lambda: self.machine.level >= 3)

    @property
    def machine(self):
        return self.cluster.leading_member(GID).machine

    def keys_left(self):
        return sum(len(copy.unchecked.keys) for copy in self.machine.copies if copy.shard == HELD)

    def wait_until(self, condition):
        assert self.cluster.pass_until(condition, 30.0)

    def begin_deletion(self):
        """Return the Deferred of the deletion of NAMES, when the leader has deleted some of them."""
        deletion = self.cluster.start(self.large.router.execute(NAMES[0], DELETION, 30.0))
        self.wait_until(lambda: self.keys_left() < len(NAMES))
        return deletion


@pytest.fixture(params=["raft", "paxos"])
def store(request, knobs):
    with InspectedCluster(
        groups=1, members=3, controllers=1, shards=SHARDS, consensus=request.param, knobs=knobs
    ) as cluster:
        yield Store(cluster)
        cluster.settle()


def test_calls_on_other_shards_go_on_during_the_deletion_of_a_range(store):
    """Also if they share a batch with a call on the held shard, or need new sessions."""
    watch = store.light.watch(OTHER)
    store.run(watch.started)
    store.begin_deletion()
    light, new = store.light, store.cluster.clerk()
    held = [light.get(NAMES[-1], None), light.put("{large}/later", "v"), light.count("{large}/")]
    assert store.run(gatherResults([light.get(OTHER), light.put(OTHER + "x", "")])) == ["0", None]
    assert store.run(new.increment(OTHER)) == 1
    assert {store.run(watch.next()).key for _ in range(2)} == {OTHER, OTHER + "x"}
    assert store.keys_left() > 0 and not any(call.called for call in held)
    assert store.run(gatherResults(held)) in ([None, None, 0], [None, None, 1])
    assert store.run(light.get("{large}/later")) == "v"
    watch.close()


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_held_deletion_is_executed_once_if_its_leader_fails(store, fault):
    deletion, leader = store.begin_deletion(), store.cluster.leader(GID)
    assert store.run(store.light.increment(OTHER)) == 1
    getattr(store.cluster, fault)(leader)
    store.run(store.light.put(NAMES[0], "of the next leader", timeout=30))
    (store.cluster.restart if fault == "kill" else store.cluster.resume)(leader)
    assert store.run(deletion).results == (len(NAMES),)
    assert store.run(store.light.get_many([OTHER, *NAMES])) == {OTHER: "1", NAMES[0]: "of the next leader"}


def test_a_long_read_holds_only_its_shard(store):
    reading = store.large.transact([], [Get(name) for name in NAMES])
    store.wait_until(lambda: store.machine.held)
    assert store.run(store.light.increment(OTHER)) == 1 and not reading.called
    assert [entry.key for entry in store.run(reading).results] == NAMES


@pytest.mark.slow
def test_calls_on_other_keys_of_its_shards_go_on_during_a_long_transaction(store):
    names = [f"spread{number}" for number in range(200)]
    assert shard_of(OTHER, SHARDS) in {shard_of(name, SHARDS) for name in names}
    writing, seconds = store.large.transact([], [Put(name, "new") for name in names], timeout=30), []
    while not writing.called or store.machine.cross_shard.has_locks:
        began = store.cluster.now
        store.run(store.light.increment(OTHER))
        seconds.append(store.cluster.now - began)
    assert max(seconds) < sum(seconds) / 5
    assert store.run(store.light.get_many(names)) == dict.fromkeys(names, "new")


def test_a_long_transaction_that_is_refused_in_one_shard_changes_none(store):
    names = [f"spread{number}" for number in range(60)]
    with pytest.raises(WrongType):
        store.run(store.large.transact([], [*[Put(name, "1") for name in names], Increment(NAMES[0])], timeout=30))
    done = store.run(store.large.transact([Is(name, exists=True) for name in names], [], [Get(OTHER), Get(NAMES[0])]))
    assert not done and [entry.value for entry in done.results] == ["0", "v"]
    assert store.run(store.light.count("spread")) == 0


@pytest.mark.slow
def test_pieces_give_the_same_results_as_one_entry():
    whole, knobs = results_of_suite(1), knobs_with(long_keys=1, many_steps=1)
    assert results_of_suite(1, knobs=knobs) == whole == results_of_suite(3, knobs=knobs)


@pytest.mark.slow
def test_keys_of_many_shards_expire_a_few_shards_at_a_time(store):
    store.run(store.large.put_many({f"brief{number}": "" for number in range(100)}, ttl=5, timeout=30))
    counts = [len(NAMES) + 101]
    while counts[-1] > len(NAMES) + 1:
        store.wait_until(lambda: store.machine.status().keys != counts[-1])
        counts.append(store.machine.status().keys)
    assert max(before - after for before, after in pairwise(counts)) <= SLOW["long_keys"]


@pytest.mark.knobs(slice_work=SLICE_WORK)
@pytest.mark.slow
def test_a_large_write_is_executed_once_if_its_leader_fails_between_its_fragments(store):
    value = "v" * (2 * store.cluster.knobs.member.large_bytes)
    appending, leader = store.large.append("blob", value), store.cluster.leader(GID)
    store.wait_until(lambda: store.machine.group_state.fragments.digest())
    store.cluster.kill(leader)
    store.run(appending)
    store.cluster.restart(leader)
    assert store.run(store.light.get("blob")) == value
