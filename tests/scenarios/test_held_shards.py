"""Only the job that holds a shard may access it (twisted_kv/state_machine/shards/shard_table.py)."""

from types import SimpleNamespace

import pytest
from twisted.internet.defer import gatherResults

from tests.scenarios.test_long_work_beside_calls import GID, HELD, NAMES, OTHER, SHARDS, SLOW, Store
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import Enqueue, Put
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, Open, Read
from twisted_kv.state_machine.shards.migration import Serving
from twisted_kv.state_machine.shards.shard_table import ShardTable
from twisted_kv.web.queue_counts import QueueCounts

pytestmark = [pytest.mark.slow, pytest.mark.knobs(**SLOW)]

FORBIDDEN = "is accessed by a job that must not use it"
OPEN_HELD = GROUP_COMMANDS.encode(Open((HELD,), b"n" * 16))


@pytest.fixture
def store(knobs):
    with InspectedCluster(groups=1, members=3, controllers=1, shards=SHARDS, knobs=knobs) as cluster:
        yield Store(cluster)
        cluster.settle()


def leading_replica(store):
    return store.cluster.leading_member(GID).replica


def hold_first_of_two(*accessed):
    """Return a table with the shards 0 and 1, and a job that holds shard 0 and accesses one shard at each step."""
    table = ShardTable()
    for shard in (0, 1):
        table.set_state(shard, None, 1, Serving())
    table.held = frozenset([0])
    assert table.serving[0].contents, "earlier commands are applied until the job begins"
    return table, table.as_holder(table.serving[shard].contents.bytes for shard in accessed)


def test_a_held_shard_is_inaccessible_until_its_job_ends():
    table, job = hold_first_of_two(0, 0)
    for _ in range(3):
        assert table.serving[1].contents
        with pytest.raises(AssertionError, match=FORBIDDEN):
            assert table.serving[0].contents
        next(job, None)
    assert table.serving[0].contents and table.serving[1].contents


def test_a_long_job_cannot_access_other_shards():
    table, job = hold_first_of_two(0, 1)
    with pytest.raises(AssertionError, match=f"shard 1 {FORBIDDEN}"):
        list(job)
    assert table.forbidden == {0}, "a failed job may have changed its shard in part"


def test_commands_and_queries_wait_for_the_shards_that_they_use(store):
    """The request handlers usually answer LOCKED instead, so these go to the replica directly."""
    store.begin_deletion()
    replica = leading_replica(store)
    waiting = [replica.read(Read((NAMES[-1],))), replica.submit(OPEN_HELD)]
    assert store.run(store.light.increment(OTHER)) == 1
    assert store.keys_left() > 0 and not any(each.called for each in waiting)
    (read,), (opened,) = store.run(gatherResults(waiting))
    assert read == Done(None) and type(opened) is Done


def test_a_transaction_waits_for_a_held_shard_that_does_not_coordinate_it(store):
    store.run(store.light.put(NAMES[0], "opens a session"))
    store.begin_deletion()
    store.run(store.light.transact([], [Put(OTHER, "new"), Put(NAMES[-1], "new")], timeout=30))
    assert store.run(store.light.get_many([OTHER, *NAMES])) == {OTHER: "new", NAMES[-1]: "new"}


@pytest.mark.knobs(pause_seconds=0.05)
def test_entries_of_the_next_leader_wait_for_the_long_job(store):
    store.begin_deletion()
    machine, replica = store.machine, leading_replica(store)
    store.run(replica.transfer_leadership())
    store.wait_until(lambda: replica.soft_state.leader and not replica.is_leader)
    opening, index = leading_replica(store).submit(OPEN_HELD), leading_replica(store).status().last
    store.wait_until(lambda: replica.status().commit >= index)
    store.cluster.pass_time(0.5)
    assert machine.held and replica.applied < index
    store.run(opening)
    store.wait_until(lambda: not machine.held and replica.applied >= index)


def test_sizes_and_status_are_available_while_a_shard_is_held(store):
    store.begin_deletion()
    machine = store.machine
    assert machine.shard_table.forbidden == {HELD}
    assert machine.status().keys == store.keys_left() + 1 == sum(each.keys for each in machine.loads())
    assert len(machine.shards_status()) == len(machine.unchanged_keys()) == SHARDS
    assert machine.memory_need() > machine.index_need() and machine.highest_revision() > 0
    assert HELD in machine.session_uses() and machine.next_deadline() is None
    assert not machine.cross_shard.has_locks and not machine.cross_shard.coordinated()
    assert machine.content_hashes.current() is None
    machine.content_hashes.forget()


def test_queues_are_not_counted_while_a_long_job_changes_them(store):
    store.run(store.light.transact(then=[Enqueue("large", "first")]))
    counts = QueueCounts(SimpleNamespace(machine=store.machine, replica=leading_replica(store)))
    adding = store.cluster.start(store.large.transact(then=[Enqueue("large", "job")] * 40, timeout=30))
    store.wait_until(lambda: store.keys_left() > len(NAMES) + 10)
    assert store.keys_left() < len(NAMES) + 40 and counts.read() == {}
    store.run(adding)
    store.cluster.pass_time(0.5)
    assert counts.read()["large"].waiting == 41
