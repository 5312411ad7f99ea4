"""A queue with partitions uses all groups, and keeps the guarantees of a queue except for the order of jobs."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from math import inf
from typing import Any

import pytest
from twisted.internet.defer import gatherResults

from tests.client.sent_requests import requests_of
from tests.client.test_job_queue import end
from tests.client.test_rights import plain_clerk
from tests.support.inspected_cluster import InspectedCluster
from twisted_kv import BadRequest, Closed, Enqueue, Get, Is, NotAuthorized, Put, Unavailable
from twisted_kv.client.coordination.job_queue import JobQueue
from twisted_kv.client.coordination.partition_search import CREDITS_MAX
from twisted_kv.client.coordination.stored_queue import count_queues
from twisted_kv.operations.admin.app_permissions import app_prefixes
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.job_partitions import (
    other_partitions_prefix,
    partition_name,
    partition_of_id,
    partition_prefix,
    split_partition_name,
)

slow = pytest.mark.slow


@pytest.fixture
def cluster(knobs) -> Iterator[InspectedCluster]:
    with InspectedCluster(seed=1, groups=4, members=1, controllers=1, shards=8, knobs=knobs) as cluster:
        cluster.pass_time(1)  # the groups raise their feature level
        yield cluster


def id_in(partition: int, size: int, prefix: str = "id") -> str:
    return next(id for id in (f"{prefix}{n}" for n in range(9999)) if partition_of_id(id, size) == partition)


def servers_of(cluster: InspectedCluster, partition: int) -> list[str]:
    owners = cluster.run(cluster.clerk().configuration()).shards
    return [*cluster.groups[owners[shard_of(partition_prefix("q", partition), len(owners))]]]


async def drain(queue: JobQueue) -> list[str]:
    values = []
    while job := await queue.next(wait=0):
        values.append(job.value)
        await job.finish()
    return values


async def work(queue: JobQueue, done: list[str]) -> None:
    async for job in queue:
        async with job:
            done.append(job.value)


@pytest.mark.parametrize("size", [4, 16, 64])
def test_partitions_are_spread_evenly(size: int) -> None:
    for queue in ("default", "shop/é"):
        shards = [shard_of(partition_prefix(queue, partition), 128) for partition in range(size)]
        assert {*Counter(shard % 4 for shard in shards).values()} == {size // 4}
        assert max(Counter(shard // 32 for shard in shards).values()) <= size // 4 + 1


def test_only_an_exact_partition_name_belongs_to_another_queue() -> None:
    name = partition_name("q", 1)
    assert split_partition_name(name) == ("q", 1)
    for other in ("q/1", "q#1", "q/#partition#1", name + "0", "q/#partition#0.0", "q/#partition#999.0"):
        assert split_partition_name(other) == (other, 0)


@slow
def test_invalid_counts_are_rejected(cluster: InspectedCluster) -> None:
    for name, partitions in [*[("q", each) for each in (0, 129, True, 2.0, "2")], (partition_name("q", 1), 2)]:
        with pytest.raises(BadRequest, match="partition"):
            cluster.clerk().queue(name, partitions=partitions)  # type: ignore[arg-type]


@slow
def test_clients_that_give_another_count_or_none_use_the_stored_one(cluster: InspectedCluster) -> None:
    cluster.run(cluster.clerk().queue("q", partitions=8).count())
    fewer, plain = cluster.clerk().queue("q", partitions=2), cluster.clerk()

    async def add(tx: Any) -> None:
        tx.enqueue("q", "function")

    for _ in range(8):
        cluster.run(fewer.put("put"))
    for _ in range(8):
        cluster.run(plain.transact(then=[Put("a", ""), Enqueue("q", "step")]))
    for _ in range(8):
        cluster.run(plain.transaction(add))
    assert [cluster.run(plain.count(partition_prefix("q", each) + "value/")) for each in range(8)] == [3] * 8
    assert Counter(cluster.run(drain(cluster.clerk().queue("q")))) == {"put": 8, "step": 8, "function": 8}


@slow
def test_a_worker_that_does_not_wait_finds_the_only_job(cluster: InspectedCluster) -> None:
    producer = cluster.clerk().queue("q", partitions=8)
    for number in range(24):
        cluster.run(producer.put("job", id=id_in(1 + number % 7, 8, f"{number}-")))
        assert cluster.run(drain(cluster.clerk().queue("q"))) == ["job"]


@slow
def test_management_calls_cover_all_partitions(cluster: InspectedCluster) -> None:
    producer, queue = cluster.clerk().queue("q", partitions=8), cluster.clerk().queue("q")
    ids = [cluster.run(producer.put("failing", id=id)) for id in [None] * 8 + [id_in(5, 8), id_in(6, 8)]]
    while job := cluster.run(queue.next(wait=0)):
        cluster.run(job.fail("broken"))
    later = [cluster.run(producer.put("later", delay=500, id=id)) for id in [None] * 8 + ["named"]]
    counts = cluster.run(queue.counts())
    assert (counts.failed, counts.delayed, cluster.run(queue.count())) == (10, 9, 9)
    assert cluster.run(count_queues(cluster.clerk(), inf)) == {"q": counts}
    assert {job.id for job in cluster.run(queue.jobs("failed"))} == {*ids}
    assert [job.state for job in cluster.run(queue.jobs(limit=11))] == ["delayed"] * 9 + ["failed"] * 2
    assert all(cluster.run(queue.cancel(id)) for id in later) and not cluster.run(queue.cancel("named"))
    assert all(cluster.run(queue.retry(id)) for id in ids[4:9]) and cluster.run(queue.retry_all()) == 5
    assert cluster.run(queue.clear()) == 10
    cluster.run(producer.put("again", id=ids[-1]))
    assert cluster.run(drain(queue)) == ["again"]


@slow
def test_ids_and_jobs_survive_a_higher_count(cluster: InspectedCluster) -> None:
    ids = [f"id{number}" for number in range(12)]
    for size, count in ((1, 4), (3, 8), (8, 12)):
        queue = cluster.clerk().queue("q", partitions=size)
        assert [cluster.run(queue.put(f"{id} {size}", id=id)) for id in ids[:count]] == ids[:count]
    assert all(cluster.run(queue.cancel(id)) for id in ids[::4])
    expected = [f"{id} {(1, 3, 8)[number // 4]}" for number, id in enumerate(ids) if number % 4]
    assert sorted(cluster.run(drain(queue))) == sorted(expected)


@slow
@pytest.mark.parametrize("before", [1, 2])
def test_an_outdated_count_adds_no_id_twice(cluster: InspectedCluster, before: int) -> None:
    id, outdated = id_in(7, 8), [cluster.clerk() for _ in range(5)]
    for clerk in outdated:
        cluster.run(clerk.queue("q", partitions=before).count())
    cluster.run(cluster.clerk().queue("q", partitions=8).put("first", id=id))

    async def add(tx: Any) -> None:
        tx.increment("count")
        tx.enqueue("q", "second", id=id)

    job = Enqueue("q", "second", id=id)
    cluster.run(outdated[0].queue("q").put("second", id=id))
    cluster.run(outdated[1].transaction(add))
    assert cluster.run(outdated[2].transact([Is("a", exists=False)], [job], [Put("wrong", "")]))
    assert (
        cluster.run(outdated[3].transact([Is("a", exists=False)], [job, Get("a")], [Get("a")])).results == (None,) * 2
    )
    failed = cluster.run(outdated[4].transact([Is("a", exists=True)], [job], [Get("a")]))
    assert (failed.succeeded, failed.results) == (False, (None,))
    assert cluster.run(outdated[0].get_many(["count", "wrong"])) == {"count": "1"}
    assert cluster.run(drain(cluster.clerk().queue("q"))) == ["first"]


@slow
def test_no_job_goes_to_a_partition_that_was_deleted(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.queue("q", partitions=8).count())
    for prefix in (other_partitions_prefix("q"), "queue/{q}/"):
        cluster.run(clerk.delete_prefix(prefix))
    for value in "abc":
        cluster.run(clerk.queue("q").put(value))
    assert cluster.run(drain(cluster.clerk().queue("q"))) == [*"abc"]


@slow
def test_a_backlog_starves_no_other_partition(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()
    cluster.run(clerk.transact(then=[Enqueue("q", "backlog")] * 200))
    queue = clerk.queue("q", partitions=8)
    cluster.run(cluster.run(queue.next()).finish())
    for partition in range(1, 8):
        cluster.run(queue.put("rare", id=id_in(partition, 8)))
    jobs = [cluster.run(queue.next()) for _ in range(2 * CREDITS_MAX + 7)]
    assert [job.value for job in jobs].count("rare") == 7


@slow
def test_a_busy_worker_notices_new_partitions(cluster: InspectedCluster) -> None:
    cluster.run(cluster.clerk().transact(then=[Enqueue("q", "backlog")] * 200))
    worker = cluster.clerk().queue("q")
    cluster.run(cluster.run(worker.next()).finish())
    cluster.run(cluster.clerk().queue("q", partitions=8).put("rare", id=id_in(5, 8)))
    cluster.pass_time(10)
    assert "rare" in [job.value for job in [cluster.run(worker.next()) for _ in range(60)]]


@slow
def test_an_idle_worker_gets_delayed_and_abandoned_jobs(cluster: InspectedCluster) -> None:
    dying, queue, done = cluster.clerk(), cluster.clerk().queue("q", partitions=8), list[str]()
    cluster.run(queue.put("abandoned", id=id_in(3, 8)))
    job = cluster.run(dying.queue("q", ttl=1).next())
    cluster.run(queue.put("delayed", delay=3, id=id_in(6, 8)))
    worker = cluster.start(work(cluster.clerk().queue("q"), done))
    cluster.kill(dying.name)
    cluster.pass_time(2.5)
    assert done == [job.value]
    cluster.pass_time(2)
    assert done == ["abandoned", "delayed"]
    end([worker])


@slow
@pytest.mark.parametrize("workers", [0, 1, 5])
def test_the_requests_per_job_do_not_grow_with_the_partitions(workers: int) -> None:
    """With 0 idle workers, one worker empties a backlog."""
    with InspectedCluster(seed=1, groups=12, members=1, controllers=1, shards=128) as cluster:
        cluster.pass_time(1)
        queue, done = cluster.clerk().queue("q", partitions=64), list[str]()
        cluster.run(queue.count())
        clerks = [cluster.clerk() for _ in range(workers or 1)]
        cluster.run(gatherResults([queue.put("") for _ in range(0 if workers else 400)]))
        running = [cluster.start(work(clerk.queue("q"), done)) for clerk in clerks]
        cluster.pass_time(1)
        with ExitStack() as stack:
            verbs, before = [stack.enter_context(requests_of(clerk)) for clerk in clerks], len(done)
            for _ in range(8):
                if workers:
                    cluster.run(queue.put(""))
                cluster.pass_time(0.25)
        assert len(done) - before >= 8
        assert sum(map(len, verbs)) / (len(done) - before) < (24 if workers else 3)
        end(running)


@slow
def test_the_watcher_takes_the_job_of_a_dead_idle_worker(cluster: InspectedCluster) -> None:
    queue, dying = cluster.clerk().queue("q", partitions=8), cluster.clerk()
    watcher = queue.next()
    cluster.pass_time(1)
    dead = dying.queue("q").next()
    cluster.pass_time(1)
    cluster.kill(dying.name)
    cluster.run(queue.put("job"))
    assert cluster.run(watcher, 1.5).value == "job"
    dead.addErrback(lambda _: None).cancel()


@slow
@pytest.mark.parametrize(("fault", "partition"), [("kill", 0), ("pause", 0), ("pause", 1)])
def test_a_group_that_is_down_does_not_stop_the_others(cluster: InspectedCluster, fault: str, partition: int) -> None:
    queue, done, servers = cluster.clerk().queue("q", partitions=8), list[str](), servers_of(cluster, partition)
    alive = [each for each in range(8) if servers_of(cluster, each) != servers]
    cluster.run(queue.count())
    workers = [cluster.start(work(cluster.clerk().queue("q"), done)) for _ in range(2)]
    cluster.pass_time(1)
    getattr(cluster, fault)(*servers)
    for _ in range(8):
        queue.put("first", timeout=3).addErrback(lambda _: None)
    cluster.pass_time(7)
    assert len(done) == len(alive)
    for _ in range(8):
        cluster.run(queue.put("second"), 0.5)
    cluster.pass_time(1.5)
    assert done.count("second") == 8
    end(workers)
    newcomer = cluster.clerk().queue("q", partitions=8)
    cluster.run(queue.put("third"))
    cluster.run(cluster.run(newcomer.next(wait=0), 4).finish())
    with pytest.raises(Unavailable, match="do not answer"):
        cluster.run(newcomer.next(wait=0))
    (cluster.restart if fault == "kill" else cluster.resume)(*servers)
    cluster.pass_time(12)
    for _ in range(8):
        cluster.run(queue.put("fourth"))
    assert cluster.run(cluster.clerk().count(partition_prefix("q", partition) + "value/")) >= 1


@slow
def test_idle_workers_share_one_watcher_while_the_first_partition_is_down(cluster: InspectedCluster) -> None:
    queue, done, clerks = cluster.clerk().queue("q", partitions=8), list[str](), [cluster.clerk() for _ in range(12)]
    cluster.run(queue.count())
    workers = [cluster.start(work(clerk.queue("q"), done)) for clerk in clerks]
    cluster.pass_time(1)
    cluster.kill(*servers_of(cluster, 0))
    queue.count().addErrback(lambda _: None)  # shows the producer that the group is down
    cluster.pass_time(7)
    with ExitStack() as stack:
        verbs = [stack.enter_context(requests_of(clerk)) for clerk in clerks]
        for _ in range(20):
            cluster.run(queue.put(""))
            cluster.pass_time(0.1)
    assert len(done) == 20
    assert sum(map(len, verbs)) / len(done) < 30
    end(workers)


@pytest.mark.parametrize("length", [4078, 4082])
def test_a_name_without_room_for_the_layout_key_is_an_empty_queue(cluster: InspectedCluster, length: int) -> None:
    queue = cluster.clerk().queue("q" * length)
    assert (cluster.run(queue.count()), cluster.run(queue.next(wait=0))) == (0, None)


@slow
def test_polling_an_unpartitioned_queue_takes_one_round_trip(cluster: InspectedCluster) -> None:
    queue = cluster.clerk().queue("q")
    assert cluster.run(queue.next(wait=0)) is None
    cluster.network(delay=(0.05, 0.05))
    for poll in (queue.count, lambda: queue.next(wait=0)):
        cluster.pass_time(2)
        assert not cluster.run(poll(), 0.15)
    cluster.run(cluster.clerk().queue("q", partitions=8).put("job", id=id_in(5, 8)))
    cluster.pass_time(1)
    assert cluster.run(queue.next(wait=0)).value == "job"


@slow
@pytest.mark.parametrize(("round_trip", "timeout"), [(0.3, 1), (0.9, 5)])
def test_an_empty_queue_is_no_outage_on_a_slow_link(round_trip: float, timeout: float) -> None:
    with InspectedCluster(seed=1, groups=8, members=1, controllers=1, shards=32) as cluster:
        cluster.pass_time(1)
        clerk = plain_clerk(cluster)
        queue = clerk.queue("q", partitions=32)
        cluster.run(gatherResults([queue.put("") for _ in range(32)]))
        cluster.run(drain(queue))
        clerk.timeout = timeout
        cluster.network(delay=(round_trip / 2, round_trip / 2))
        for wait in (0, 2):
            assert cluster.run(queue.next(wait=wait)) is None


@slow
def test_a_stuck_transaction_does_not_stop_a_partition(cluster: InspectedCluster) -> None:
    clerk = cluster.clerk()
    owners = cluster.run(clerk.configuration()).shards
    queue = clerk.queue("q", partitions=8)
    partition = next(each for each in range(8) if servers_of(cluster, each) == [*cluster.groups[100]])
    order, stock = (next(key for key in "abcdefghijklmnop" if owners[shard_of(key, 8)] == gid) for gid in (101, 102))
    cluster.run(queue.put("old", id=id_in(partition, 8)))
    cluster.pause(*cluster.groups[102])
    job = Enqueue("q", "new", id=id_in(partition, 8, "new"))
    adding = clerk.transact([Is(order, exists=False)], [Put(order, ""), Put(stock, ""), job], timeout=60)
    cluster.pass_time(0.1)
    cluster.kill(*cluster.groups[101])
    cluster.resume(*cluster.groups[102])
    counting = clerk.count(partition_prefix("q", partition) + "waiting/")
    assert cluster.run(queue.next(), 6).value == "old"
    assert not counting.called, "the partition is locked"
    end([adding, counting])


@slow
def test_an_idle_worker_follows_a_higher_count_and_ends_with_its_clerk(cluster: InspectedCluster) -> None:
    clerk, done = cluster.clerk(), list[str]()
    worker = cluster.start(work(clerk.queue("q"), done))
    for size in (2, 8):
        cluster.pass_time(1)
        cluster.run(cluster.clerk().queue("q", partitions=size).put(str(size), id=id_in(size - 1, size, f"{size}-")))
        cluster.pass_time(2.5)
        assert done[-1:] == [str(size)]
    clerk.close()
    with pytest.raises(Closed):
        cluster.run(worker)


@slow
@pytest.mark.parametrize(("call", "round_trips"), [("cancel", 2), ("retry", 3), ("retry_all", 4), ("clear", 1)])
def test_a_change_of_an_unpartitioned_queue_does_not_wait_for_its_layout(
    cluster: InspectedCluster, call: str, round_trips: int
) -> None:
    queue = cluster.clerk().queue("q")
    cluster.run(queue.put("job", id="1"))
    cluster.run(cluster.run(queue.next()).fail("broken"))
    cluster.network(delay=(0.05, 0.05))
    began = cluster.now
    assert cluster.run(getattr(queue, call)(*["1"] * (call in ("cancel", "retry"))))
    assert round((cluster.now - began) / 0.1) == round_trips


@slow
@pytest.mark.parametrize(("call", "timeout"), [("clear", 0.06), ("retry_all", 0.082)])
def test_reading_the_layout_needs_no_longer_timeout_than_the_change(call: str, timeout: float) -> None:
    """Version 0.4, which has no layouts, succeeds with these timeouts on this network."""
    with InspectedCluster(seed=1, groups=1, members=3, controllers=1) as cluster:
        queue = cluster.clerk().queue("q")
        cluster.pass_time(3)
        cluster.run(queue.put("job"))
        cluster.network(delay=(0.02, 0.02))
        cluster.pass_time(1)
        assert cluster.run(getattr(queue, call)(timeout=timeout)) == (1 if call == "clear" else 0)


@slow
@pytest.mark.parametrize("call", ["next", "cancel", "retry", "retry_all", "clear"])
def test_reading_the_layout_does_not_wait_for_other_gets(cluster: InspectedCluster, call: str) -> None:
    clerk = plain_clerk(cluster)
    cluster.run(clerk.get("{q}"))
    cluster.network(delay=(0.05, 0.05))
    gets = gatherResults([clerk.get(f"{{q}}{n}") for n in range(4000)])
    arguments = {"next": {"wait": 0}, "cancel": {"id": "1"}, "retry": {"id": "1"}}.get(call, {})
    assert not cluster.run(getattr(clerk.queue("q"), call)(**arguments))
    assert not gets.called
    cluster.run(gets)


@slow
@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize("call", ["next", "clear"])
def test_a_moving_queue_is_found_without_the_controllers(cluster: InspectedCluster, call: str, has_moved: bool) -> None:
    clerk, key = plain_clerk(cluster), partition_prefix("q", 0) + "other"
    source = cluster.run(clerk.configuration()).shards[shard_of(key, 8)]
    destination = next(gid for gid in cluster.groups if gid != source)
    cluster.partition(cluster.groups[source], cluster.groups[destination])
    cluster.run(cluster.controller_clerk().move(shard_of(key, 8), destination))
    cluster.pass_time(2)
    cluster.run(clerk.configuration())
    if has_moved:
        cluster.run(clerk.get(key))  # routes the shard to its source
        cluster.heal()
        cluster.pass_time(5)
    cluster.kill(*cluster.controllers)
    assert not cluster.run(getattr(clerk.queue("q"), call)(**({"wait": 0} if call == "next" else {})), 1)


@slow
@pytest.mark.parametrize("call", ["cancel", "retry", "retry_all", "clear"])
def test_a_change_finds_partitions_that_its_clerk_did_not_know(cluster: InspectedCluster, call: str) -> None:
    outdated, queue = cluster.clerk().queue("q"), cluster.clerk().queue("q", partitions=4)
    cluster.run(outdated.put("first", id="first"))
    ids = ["first", *[cluster.run(queue.put("job", id=id_in(each, 4))) for each in (3, 0)]]
    for _ in ids:
        cluster.run(cluster.run(queue.next()).fail("broken"))
    if call in ("cancel", "retry"):
        assert [cluster.run(getattr(outdated, call)(id)) for id in (*ids[::-1], "unknown")] == [True] * 3 + [False]
    else:
        assert cluster.run(getattr(outdated, call)()) == 3
    assert not cluster.run(queue.counts()).failed


@slow
@pytest.mark.parametrize("before", [None, 2])
def test_a_poll_that_cannot_add_partitions_ends_within_one_timeout(
    cluster: InspectedCluster, before: int | None
) -> None:
    clerk = cluster.clerk()
    assert cluster.run(clerk.queue("q", partitions=before).next(wait=0)) is None
    cluster.pause(*[name for names in cluster.groups.values() for name in names])
    clerk.timeout, began = 1.0, cluster.now
    with pytest.raises(Unavailable):
        cluster.run(clerk.queue("q", partitions=8).next(wait=0))
    assert cluster.now - began < 1.05


@slow
def test_a_canceled_wait_uses_no_attempt(cluster: InspectedCluster) -> None:
    queue = cluster.clerk().queue("q", partitions=8)
    for step in range(25):
        cluster.run(queue.put("job"))
        waiting = queue.next()
        cluster.pass_time(step * 0.003)
        if not waiting.called:
            end([waiting])
            waiting = queue.next()
        job = cluster.run(waiting, 2)
        assert job.attempt == 1
        cluster.run(job.finish())


@slow
def test_permissions(cluster: InspectedCluster) -> None:
    admin, narrow = cluster.controller_clerk(), ["queue/{shop}/"]
    for name, reads, writes in [
        ("app", *[app_prefixes("shop")] * 2),
        ("narrow", narrow, narrow),
        ("blind", [], narrow),
    ]:
        cluster.run(admin.set_user(name, reads=reads, writes=writes))
    cluster.pass_time(2)

    def queue(user: str, partitions: int | None = None) -> JobQueue:
        clerk = plain_clerk(cluster)
        clerk.router.caller, clerk.router.may_lack_permissions = f"user:{user}", True
        return clerk.queue("shop", partitions=partitions)  # type: ignore[no-any-return]

    advice = "permissions for both queue/{shop}/ and queue/{shop/"
    with pytest.raises(NotAuthorized, match=advice):
        cluster.run(queue("narrow", 4).put("job"))
    cluster.run(queue("narrow").put("unpartitioned", id="1"))
    assert cluster.run(drain(queue("app", 4))) == ["unpartitioned"]
    waiting = queue("app").next()
    cluster.pass_time(1)
    cluster.run(queue("app").put("watched", id=id_in(2, 4)))
    cluster.run(cluster.run(waiting, 0.4).finish())
    for call in (queue("narrow").next, queue("narrow").counts, lambda: queue("narrow").put("", id=id_in(3, 4))):
        with pytest.raises(NotAuthorized, match=advice):
            cluster.run(call())
    cluster.run(queue("blind").put("blind"))
    assert cluster.run(drain(queue("app"))) == ["blind"]


@pytest.mark.knobs(id_seconds=5.0, former_ids_seconds=10.0)
@slow
@pytest.mark.parametrize("has_earlier_ids", [False, True])
def test_a_new_clerk_adds_jobs_with_ids_while_the_first_partition_is_down(cluster, has_earlier_ids):
    if has_earlier_ids:
        cluster.run(cluster.clerk().queue("q").put("before the raise", id="earlier"))
    running = cluster.clerk().queue("q", partitions=4)
    for seconds in (0, 12, 1) if has_earlier_ids else (0,):  # a Clerk notices that the earlier ID has expired
        cluster.pass_time(seconds)
        cluster.run(running.put("job"))
    down = servers_of(cluster, 0)
    id = id_in(next(each for each in range(4) if servers_of(cluster, each) != down), 4)
    cluster.kill(*down)
    for queue in (cluster.clerk().queue("q", partitions=4), running):
        assert cluster.run(queue.put("with an ID", id=id)) == id
    cluster.heal()
    assert cluster.run(drain(running)).count("with an ID") == 1


def test_an_id_from_before_a_raise_is_not_ignored_while_its_partition_is_down(cluster):
    down = servers_of(cluster, 0)
    id = id_in(next(each for each in range(4) if servers_of(cluster, each) != down), 4)
    cluster.run(cluster.clerk().queue("q").put("first", id=id))
    cluster.run(cluster.clerk().queue("q", partitions=4).put("job"))
    cluster.kill(*down)
    with pytest.raises(Unavailable):
        cluster.run(cluster.clerk().queue("q", partitions=4).put("second", id=id, timeout=3))
