"""The leader of a group counts a limited number of queues, in slices, and sorts no shard without a queue."""

import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from twisted_kv import Enqueue, Publish
from twisted_kv.testing import SimulatedCluster
from twisted_kv.web.queue_counts import QueueCounts
from twisted_kv.web.topic_counts import TopicCounts


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(groups=1, controllers=1, shards=4) as cluster:
        cluster.pass_time(1)  # the group raises its feature level
        yield cluster


def members(cluster: SimulatedCluster) -> list[Any]:
    """Return the members of the group, the leader first."""
    names = sorted(cluster.groups[100], key=lambda name: name != cluster.leader(100))
    running = map(cluster._open_cluster.running, names)
    return [SimpleNamespace(machine=each.machine, replica=each.member.replica) for each in running]


def test_only_the_leader_reports_a_queue(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    clerk.router.unix_time = lambda: time.time() - 1000
    cluster.run(clerk.put_many(dict.fromkeys(map(str, range(20)), "")))
    cluster.run(clerk.transact(then=[Enqueue("mail", "1"), Enqueue("mail", "2"), Enqueue("mail", "3", delay=5000)]))
    leader, follower, _ = members(cluster)
    counts = QueueCounts(leader)
    ((name, mail),) = counts.read().items()
    assert (name, mail.waiting, mail.running, mail.delayed, mail.failed) == ("mail", 2, 0, 1, 0)
    assert 1000 <= mail.oldest_seconds < 2000 and not counts.has_more
    assert sum(copy.contents.keys._order is not None for copy in leader.machine.served_copies) == 1
    assert QueueCounts(follower).read() == {}


@pytest.mark.parametrize("priority", [100, 0, -100])
def test_the_oldest_job_can_have_any_priority(cluster: SimulatedCluster, priority: int) -> None:
    clerk = cluster.clerk()
    clerk.router.unix_time = time.time
    cluster.run(clerk.transact(then=[Enqueue("q", "new", priority=each) for each in (100, 5, 0, -100)]))
    clerk.router.unix_time = lambda: time.time() - 1000
    cluster.run(clerk.queue("q").put("old", priority=priority))
    assert QueueCounts(members(cluster)[0]).read()["q"].oldest_seconds >= 1000


@pytest.mark.slow
def test_partitions_count_as_one_queue(cluster: SimulatedCluster) -> None:
    counts, queue = QueueCounts(members(cluster)[0], queues_max=1), cluster.clerk().queue("q", partitions=8)
    for _ in range(8):
        cluster.run(queue.put("job"))
    assert {name: each.waiting for name, each in counts.read().items()} == {"q": 8} and not counts.has_more


def test_long_counting_goes_on_in_the_background(cluster: SimulatedCluster) -> None:
    for name in "abcd":
        cluster.run(cluster.clerk().transact(then=[Enqueue(name, "job")] * 900))
    counts = QueueCounts(members(cluster)[0], queues_max=3)
    assert counts.read() == {}
    cluster.pass_time(1)
    assert [each.waiting for each in counts.read().values()] == [900] * 3 and counts.has_more


def test_the_leader_reports_topics_and_their_consumers(cluster: SimulatedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.put_many({"topic/{": "", "topic/{junk}/events/": "junk"}))
    cluster.run(clerk.transact(then=[Publish("orders", "")] * 3))
    cluster.run(clerk.delete("topic/{orders}/events/0000000000000001"))
    cluster.run(cluster.run(clerk.topic("orders").consumer("a/b").next()).finish())
    leader, follower, _ = members(cluster)
    assert TopicCounts(leader).read() == {"junk": (0, 0, {}), "orders": (3, 2, {"a/b": 1})}
    assert TopicCounts(follower).read() == {}
