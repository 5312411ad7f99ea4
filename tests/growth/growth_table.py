"""The table of growth: what can grow, and the calls and background tasks that are measured while it grows.

The name of a row begins with what it covers, which test_growth.py compares with the public calls. A row leaves the
cluster about as it found it. To add a call, add a row to each dimension on which its cost could depend.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any, Literal, NamedTuple

from twisted.internet.defer import Deferred, ensureDeferred, gatherResults

from tests.growth.growth_cluster import ETCD_PORT, GID, OTHER_GID, REDIS_PORT, SHARD, TAG, WEB_PORT, Cluster, etcd_json
from twisted_kv import Delete, Enqueue, Get, Is, KVError, Publish, Put
from twisted_kv.client.coordination.stored_jobs import FailedJob, steps_to_fail
from twisted_kv.client.coordination.stored_queue import count_queues
from twisted_kv.common.constants import HISTORY_SECONDS_DEFAULT, KIB, MIB, WATCH_POLL_SECONDS
from twisted_kv.operations.admin.backup import Backup
from twisted_kv.operations.admin.backup_directory import ArchiveWriter, open_archive
from twisted_kv.operations.admin.compare_replicas import ReplicaComparison
from twisted_kv.operations.admin.prefix_usage import measure_usage
from twisted_kv.operations.admin.restore import restore
from twisted_kv.operations.cluster_status.collector import cluster_status
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.keys.job_names import job_name

Work = Callable[[Cluster], Any]


class Row(NamedTuple):
    """Something that is measured.

    Attributes:
        growth: of its work. "1": none. "n": in proportion, since its request, its answer or its purpose grows with
            the size. "-": it builds an index, so only its turns and its memory are judged.
        before, after: are not measured.
        memory_max: bytes that it may need for a while, whatever it needs at smaller sizes.
    """

    name: str
    run: Work
    growth: Literal["1", "n", "-"] = "1"
    before: Work | None = None
    after: Work | None = None
    memory_max: int = 16 * MIB


class Dimension(NamedTuple):
    """Something that can grow.

    Attributes:
        grow: adds the things with these numbers.
        members: of the group that has them.
        turn_max: steps that a turn may take, whatever it takes at smaller sizes.
    """

    name: str
    usual: int
    grow: Callable[[Cluster, range], Any]
    rows: Sequence[Row]
    members: int = 1
    turn_max: int = 150_000


class KnownFault(NamedTuple):
    """Why a row does not hold yet, and the columns that grow too much, each with the most that it may cost."""

    reason: str
    limits: Mapping[str, int]


_ONE_ROW = "a revision is encoded as one row"
KNOWN_FAULTS = {
    ("members of a collection", "redis key: RENAME RENAME"): KnownFault(
        "the keys of pages contain the name, so all are copied", {"work": 700_000}
    ),
    ("bytes of a value, with three members", "snapshot: for a follower"): KnownFault(
        "several chunks of 3 MiB are in transit", {"memory": 32 * 2**20}
    ),
    ("keys that are deleted", "leave, join, move: with a history of deletions"): KnownFault(
        _ONE_ROW, {"turn": 1_400_000}
    ),
    ("keys that are deleted", "trimming: of a history of deletions"): KnownFault(_ONE_ROW, {"turn": 1_100_000}),
}
"""By dimension and row. A row that is listed fails if it holds, has another fault, or exceeds a limit."""

LONG = 1e6
"""Seconds of a time to live that neither ends nor is renewed during a run."""
KEYS, KEY, OTHER_KEY = TAG + "key/", TAG + "one", "other"
NAME = TAG[1:-1]
"""Of a queue or a lock in the shard of TAG."""
LARGE_VALUES = 24
COPYING_TURN_MAX = 300_000
"""A turn copies one value several times; no slice can be smaller than that."""
MANY_CALLS = "for _ = 1, 400 do redis.call('incr', KEYS[1]) end"
assert shard_of(OTHER_KEY, 2) != SHARD


def linear(name: str, run: Work, **more: Any) -> Row:
    return Row(name, run, growth="n", **more)


def redis(family: str, *commands: str, **more: Any) -> Row:
    """Return the row of some commands, which are sent one by one. "@" stands for TAG."""

    async def run(c: Cluster) -> None:
        for command in commands:
            await c.redis.ask(command.replace("@", TAG).replace("MIDDLE", str(c.size // 2)))

    return Row(f"redis {family}: {' '.join([command.split()[0] for command in commands])}", run, **more)


def in_parts(numbers: range, size: int = 500) -> Iterable[range]:
    return [numbers[first : first + size] for first in range(0, len(numbers), size)]


def together(calls: Iterable[Any]) -> Any:
    return gatherResults([ensureDeferred(call) for call in calls], consumeErrors=True)


def quiet(waiting: Deferred[Any]) -> Deferred[Any]:
    """Ignore the error with which a wait ends when the cluster is closed."""
    return waiting.addErrback(lambda failure: failure.trap(KVError))


def names_in_shard(amount: int) -> list[str]:
    names = (name for name in map(str, count()) if shard_of(f"{{{name}}}", 2) == SHARD)
    return [next(names) for _ in range(amount)]


async def put_keys(c: Cluster, numbers: range, prefix: str = KEYS, **options: Any) -> None:
    for part in in_parts(numbers):
        await c.clerk.transact(then=[Put(f"{prefix}{number:07}", "value", **options) for number in part])


async def read_all(iterator: Any) -> None:
    async for _ in iterator:
        pass


async def scan_and_put(limit: int, tx: Any) -> None:
    await (read_all(tx.items(KEYS, limit=limit)) if limit else tx.count(KEYS))
    tx.put(OTHER_KEY, "1")


async def enter(manager: Any) -> None:
    async with manager:
        pass


# ── calls of a Clerk ──


async def put_and_delete(c: Cluster) -> None:
    await c.clerk.put(KEYS + "new", "value")
    await c.clerk.delete(KEYS + "new")


async def put_and_delete_many(c: Cluster) -> None:
    await c.clerk.put_many({KEYS + "new": "value", OTHER_KEY: "value"})
    await c.clerk.delete_many([KEYS + "new", OTHER_KEY])


async def put_and_delete_prefix(c: Cluster) -> None:
    await c.clerk.put(KEYS + "new/1", "value")
    await c.clerk.delete_prefix(KEYS + "new/")
    await c.clerk.delete_prefix("absent/")


async def wait_in_vain(c: Cluster) -> None:
    async with c.clerk.watch(key=KEY) as watch, c.clerk.live_dict(KEY) as present:
        await together([watch.next(wait=0.01), present.changed(wait=0.01)])


async def transfer(tx: Any) -> None:
    await tx.get(KEY)
    tx.put(KEY, "1")
    tx.put(OTHER_KEY, "1")


async def watch_a_put(c: Cluster) -> None:
    watch = c.clerk.watch(KEY)
    await watch.started
    await together([watch.next(), c.clerk.put(KEY, "1")])
    watch.close()


async def use_lease(c: Cluster) -> None:
    async with c.clerk.lease(10) as lease:
        await c.clerk.put(TAG + "leased", "value", lease=lease)


async def do_job(c: Cluster, name: str = NAME) -> None:
    queue = c.clerk.queue(name)
    await queue.put("job")
    await enter(await queue.next())


async def give_job_back(c: Cluster) -> None:
    await (await c.clerk.queue(NAME).next()).give_back()


async def open_and_close(c: Cluster) -> None:
    clerk = c.new_clerk()
    await clerk.put(KEY, "1")
    await clerk.close()


async def change_users(c: Cluster) -> None:
    await c.admin.set_user("ann", reads=["a"])
    await c.admin.edit_user("ann", rate=1000)
    await c.admin.users()
    await c.admin.remove_user("ann")


async def count_for_quota(c: Cluster) -> None:
    await c.admin.set_quota("all", [KEYS], memory=1 << 40)
    await c.sleep(2)
    assert (await c.admin.quotas())[0].used > 250 * c.size
    await remove_quota(c)


async def fill_cache(c: Cluster) -> None:
    await c.admin.set_quota("all", [KEYS], memory=1 << 40)
    await c.sleep(2)
    await c.admin.set_quota("all", [KEYS], memory=(await c.admin.quotas())[0].used, evict=True)
    await c.sleep(2)


async def evict_a_key(c: Cluster) -> None:
    await c.clerk.put(f"{KEYS}{c.size:06}+", "value")
    await c.sleep(2)
    assert await c.clerk.count(KEYS) == c.size


async def remove_quota(c: Cluster) -> None:
    await c.admin.remove_quota("all")
    await c.sleep(1)


async def read_controllers(c: Cluster) -> None:
    await together([c.admin.query(), c.admin.owner(GID), c.admin.audit(-3), c.admin.probe(c.endpoints(GID))])


PUT = Row("put, delete", put_and_delete)
WATCH = Row("watch", watch_a_put)
LEASE = Row("lease", use_lease)
LOCK = Row("lock", lambda c: enter(c.clerk.lock(names_in_shard(1)[0])))
JOB = Row("queue: put, next, finish", do_job)
STATUS = Row("status", lambda c: cluster_status(c.network, c.reactor, c.controllers, 10))
IDLE = Row("an idle second", lambda c: c.sleep(1))


# ── calls of etcd ──


async def etcd_put_and_delete(c: Cluster) -> None:
    await c.etcd("kv/put", key=b"key/new", value=b"value")
    await c.etcd("kv/deleterange", key=b"key/new", range_end=b"key/nex")


def etcd_transaction(c: Cluster) -> Any:
    """A range is read after a write of the same transaction."""
    read = {"key": b"key/", "range_end": b"key0", "limit": 3}
    steps = [{"request_put": {"key": b"one", "value": b"1"}}, {"request_range": read}]
    return c.etcd("kv/txn", compare=[{"key": b"absent", "target": "CREATE", "create_revision": 0}], success=steps)


async def etcd_read_the_past(c: Cluster) -> None:
    revision = (await c.etcd("kv/put", key=b"one", value=b"1"))["header"]["revision"]
    await c.etcd("kv/put", key=b"one", value=b"2")
    await c.etcd("kv/range", key=b"key/", range_end=b"key0", limit=3, revision=revision)


async def etcd_compact(c: Cluster) -> None:
    await c.etcd("kv/compaction", revision=(await c.etcd("kv/put", key=b"one", value=b"1"))["header"]["revision"])


async def etcd_watch(c: Cluster) -> None:
    stream = await c.connect(ETCD_PORT)
    read = await stream.request("POST /v3/watch", etcd_json({"create_request": {"key": b"one"}}))
    await stream.read_until(b"created", read)
    await c.etcd("kv/put", key=b"one", value=b"1")
    await stream.read_until(b"events")
    stream.transport.loseConnection()


async def etcd_lease(c: Cluster) -> None:
    lease = (await c.etcd("lease/grant", TTL=60))["ID"]
    await c.etcd("kv/put", key=b"leased", value=b"1", lease=lease)
    for call in ("keepalive", "timetolive", "revoke"):
        await c.etcd(f"lease/{call}", ID=lease)


async def etcd_lock_and_election(c: Cluster) -> None:
    lease = (await c.etcd("lease/grant", TTL=60))["ID"]
    await c.etcd("lock/unlock", key=(await c.etcd("lock/lock", name=b"free", lease=lease))["key"])
    leader = (await c.etcd("election/campaign", name=b"free", lease=lease, value=b"1"))["leader"]
    await c.etcd("election/resign", leader=leader)
    await c.etcd("lease/revoke", ID=lease)


async def etcd_others(c: Cluster) -> None:
    for path in ("maintenance/status", "maintenance/alarm", "cluster/member/list", "auth/status", "auth/user/list"):
        await c.etcd(path)


ETCD_WATCH = Row("etcd watch", etcd_watch)
ETCD_LEASE = Row("etcd lease", etcd_lease)


# ── background tasks ──


async def read_metrics(c: Cluster) -> None:
    stream = await c.connect(WEB_PORT)
    await stream.request("GET /metrics")
    stream.transport.loseConnection()


async def start(c: Cluster) -> None:
    await c.start(GID)
    await c.clerk.get(KEY, timeout=100)
    await c.connect_listeners()


async def stop_after_checkpoint(c: Cluster) -> None:
    await c.checkpoint()
    await c.stop(GID)


async def move(c: Cluster, gid: int) -> None:
    await c.admin.move(SHARD, gid)
    await wait_for_shard(c, gid)


async def wait_for_shard(c: Cluster, gid: int) -> None:
    await c.until(lambda: SHARD in c.member(gid=gid).machine.shard_table.serving)
    await c.sleep(1)  # the former owner deletes its copy
    await c.clerk.get(KEY)


async def leave(c: Cluster) -> None:
    await c.admin.leave([GID])
    await wait_for_shard(c, OTHER_GID)


async def join(c: Cluster) -> None:
    await c.admin.join({GID: c.endpoints(GID)})
    await c.admin.move(1 - SHARD, OTHER_GID)
    await move(c, GID)


async def write_read_and_delete_many(c: Cluster) -> None:
    for part in in_parts(range(c.size)):
        values = {f"{TAG}many/{number}": "value" for number in part}
        await c.clerk.put_many(values)
        assert await c.clerk.get_many(values) == values
        await c.clerk.delete_many(values)


async def delete_while_watched(c: Cluster) -> None:
    await watch_a_put(c)
    await c.clerk.delete_prefix(KEYS)
    await put_keys(c, range(c.size))


async def trim_deletions(c: Cluster) -> None:
    await delete_while_watched(c)
    await wait_for_trimming(c)


async def move_there_and_back(c: Cluster) -> None:
    await move(c, OTHER_GID)
    await move(c, GID)


async def fall_behind(c: Cluster) -> None:
    """Stop a follower, and let the others trim their logs."""
    c.kept["follower"] = node = 3 if c.member(2).replica.is_leader else 2
    await c.stop(GID, node)
    for _ in range(3):
        await c.checkpoint()


async def catch_up(c: Cluster) -> None:
    await c.start(GID, node := c.kept["follower"])
    applied = c.member().replica.applied
    await c.until(lambda: c.member(node).replica is not None and c.member(node).replica.applied >= applied)
    assert c.member(node).stats.snapshots_installed, "the follower needed no snapshot"


async def back_up(c: Cluster) -> None:
    archive = ArchiveWriter(c.new_directory())
    taking = Backup(c.network, c.reactor, c.random, c.controllers, archive, 100, lambda *_: None)
    await taking.take(lambda: "2027-01-01T00:00:00Z")


async def restore_backup(c: Cluster) -> None:
    archive, configuration = open_archive(c.path / "directory"), await c.clerk.configuration()
    await restore(c.clerk, configuration, archive, "merge", 100, lambda _: None, lambda: c.sleep(0))


def compare(c: Cluster) -> Any:
    return ReplicaComparison(c.network, c.reactor, c.random, c.controllers, 100).run()


def expire(c: Cluster) -> Any:
    async def is_done() -> bool:
        return not await c.clerk.exists(f"{TAG}short/{c.size // 4 - 1:07}")

    return c.until(is_done)


async def wait_for_trimming(c: Cluster) -> None:
    """Write history, and wait until it is nearly too old."""
    c.kept["watch"] = watch = c.clerk.watch(KEY)
    await watch.started
    await put_keys(c, range(c.size))
    for _ in range(5):  # the newest 4 MiB are never too old
        await c.clerk.put(TAG + "large", "x" * MIB)
    await c.sleep(HISTORY_SECONDS_DEFAULT - 1)


METRICS = Row("metrics", read_metrics)
RESTART = linear("restart", start, before=stop_after_checkpoint)
CHECKPOINT = linear("checkpoint", Cluster.checkpoint)
MOVE = linear("move: of a shard", lambda c: move(c, OTHER_GID), after=lambda c: move(c, GID))
SNAPSHOT = linear("snapshot: for a follower", catch_up, before=fall_behind)
COMPARISON = linear("comparison: of replicas", compare)
BACKUP = linear("backup", back_up)
DELETION = linear("delete_prefix", lambda c: c.clerk.delete_prefix(KEYS), after=lambda c: put_keys(c, range(c.size)))


# ── values ──


async def put_large_values(c: Cluster, _: range) -> None:
    await c.clerk.put_many({f"{KEYS}{number}": large(c) for number in range(LARGE_VALUES)})
    await c.clerk.put(KEY, large(c))


def large(c: Cluster) -> str:
    return "x" * c.size


async def append_often(c: Cluster) -> None:
    watch = c.clerk.watch(TAG + "unchanged")
    await watch.started
    await together([c.clerk.append(KEY, "x") for _ in range(200)])
    watch.close()


# ── queues, topics, locks, watches and leases ──


async def add_events(c: Cluster, numbers: range) -> None:
    for part in in_parts(numbers, 1000):
        await c.clerk.transact(then=[Publish(NAME, "event")] * len(part))


async def consume_event(c: Cluster) -> None:
    topic = c.clerk.topic(NAME)
    await topic.consumer("own").seek(await topic.publish("event") - 1)
    async with topic.consumer("own") as consumer:
        await enter(await consumer.next())


async def add_jobs(c: Cluster, numbers: range, name: str = NAME) -> None:
    for part in in_parts(numbers):
        await c.clerk.transact(then=[Enqueue(name, "job")] * len(part))


async def begin_jobs(c: Cluster, numbers: range, worker: dict[str, Any] | None, is_delayed: bool = False) -> None:
    """Store jobs as workers leave them. ``worker``: the options for the key of the worker; None: it is gone."""
    for part in in_parts(numbers, 250):
        steps = []
        for name in [f"queue/{TAG}/%s/{c.random.getrandbits(64):016x}" for _ in part]:
            steps += [Put(name % "value", "job"), Put(name % "running", "1")]
            steps += [] if worker is None else [Put(name % "worker", "", **worker)]
            steps += [Put(name % "delayed", "", ttl=LONG)] if is_delayed else []
        await c.clerk.transact(then=steps)


async def delay_jobs(c: Cluster, numbers: range) -> None:
    for part in in_parts(numbers, 250):
        await c.clerk.transact(then=[Enqueue(NAME, "job", delay=LONG, id=str(number)) for number in part])


async def fail_jobs(c: Cluster, numbers: range) -> None:
    for part in in_parts(numbers, 250):
        names = [job_name(0, number, str(number)) for number in part]
        await c.clerk.transact(
            then=[s for name in names for s in steps_to_fail(f"queue/{TAG}/", name, "job", FailedJob(1, ""), None)]
        )


async def add_and_cancel(c: Cluster) -> None:
    queue = c.clerk.queue(NAME)
    await c.clerk.transact(then=[Enqueue(NAME, "job", delay=LONG, id="own")])
    for id in ("own", await queue.put("job", delay=LONG), "unknown"):
        await queue.cancel(id)


async def fail_and_retry(c: Cluster) -> None:
    """Fail exactly one job. With a limit of attempts, the take would also fail the abandoned jobs before it."""
    queue = c.clerk.queue(NAME)
    job = await queue.next()
    await job.fail("an error")
    assert await queue.retry(job.id)


async def finish_in_transaction(c: Cluster) -> None:
    job = await c.clerk.queue(NAME).next()
    await c.clerk.transaction(lambda tx: (tx.put(KEY, "1"), tx.finish(job)))


async def write_under_lock(c: Cluster) -> None:
    async with c.clerk.lock(names_in_shard(1)[0]) as lock:
        await c.clerk.transaction(lambda tx: (tx.put(KEY, "1"), tx.require(lock)))


async def run_jobs(c: Cluster, numbers: range) -> None:
    for part in in_parts(numbers, 1000):
        c.kept[f"lease {part[0]}"] = lease = await c.clerk.lease(LONG)
        await begin_jobs(c, part, {"lease": lease})


async def wait_for_job(c: Cluster) -> None:
    queue = c.clerk.queue(NAME)
    waiting = queue.next()
    await c.sleep(0.01)
    await queue.put("job")
    await enter(await waiting)


async def add_to_queues(c: Cluster, numbers: range) -> None:
    for name in names_in_shard(20):
        await add_jobs(c, numbers, name)


async def do_job_of_each_queue(c: Cluster) -> None:
    for name in names_in_shard(20):
        await do_job(c, name)


def waiters_for(name: str, make_lock: Callable[[Any], Any]) -> Dimension:
    """Return the dimension of those who wait for a lock, of which each row lets the first one through."""

    async def add(c: Cluster, numbers: range) -> None:
        for _ in numbers:
            lock = make_lock(c.other_clerk)
            c.kept.setdefault("waiters", []).append((lock, quiet(lock.acquire())))
            await c.sleep(0.001)
        await c.sleep(WATCH_POLL_SECONDS + 1)  # then the watches of a Clerk share their requests

    async def pass_on(c: Cluster) -> None:
        waiters = c.kept["waiters"]
        following = next(acquired for lock, acquired in waiters if not lock.token)
        await waiters.pop(0)[0].release()
        await following

    async def wait(c: Cluster) -> None:
        lock = make_lock(c.clerk)
        c.kept["waiters"].append((lock, quiet(lock.acquire())))
        await c.sleep(0.01)

    async def restart_and_settle(c: Cluster) -> None:
        await restart_from_checkpoint(c)
        await c.sleep(5)

    rows = [
        Row("release, acquire: the next waiter", pass_on, after=wait),
        Row("acquire: a further waiter", wait, after=pass_on),
        Row("release, acquire: first after a restart", pass_on, "-", restart_and_settle, wait),
        Row("release, acquire: after this", pass_on, after=wait),
        Row("holders", lambda c: make_lock(c.clerk).holders()),
        Row("leader", lambda c: c.clerk.leader(NAME)),
        IDLE,
    ]
    return Dimension(name, 10, add, rows)


async def add_watches(c: Cluster, numbers: range) -> None:
    watches = [c.other_clerk.watch(f"{KEYS}{number:07}") for number in numbers]
    await together([watch.started for watch in watches])
    c.kept.setdefault("watches", []).extend([(watch, quiet(watch.next())) for watch in watches])
    await c.sleep(WATCH_POLL_SECONDS + 1)


async def wake_one_watch(c: Cluster) -> None:
    watch, changed = c.kept["watches"][0]
    await c.clerk.put(f"{KEYS}{0:07}", "1")
    await changed
    c.kept["watches"][0] = watch, quiet(watch.next())
    await c.sleep(0.01)


async def wake_all_watches(c: Cluster) -> None:
    await c.clerk.put_many({f"{KEYS}{number:07}": "1" for number in range(c.size)})
    await together([changed for _, changed in c.kept["watches"]])
    c.kept["watches"] = [(watch, quiet(watch.next())) for watch, _ in c.kept["watches"]]
    await c.sleep(0.01)


async def add_leases(c: Cluster, numbers: range) -> None:
    for part in in_parts(numbers):
        c.kept[f"leases {part[0]}"] = leases = [await c.clerk.lease(LONG) for _ in part]
        await together([c.clerk.put(f"{KEYS}{lease.number}", "value", lease=lease) for lease in leases])


# ── Redis ──


async def set_redis_keys(c: Cluster, numbers: range) -> None:
    for part in in_parts(numbers):
        await c.redis.ask(["MSET", *[word for number in part for word in (f"{TAG}{number}", "value")]])


def tenth_of_keys(c: Cluster) -> list[str]:
    return [f"{TAG}{number}" for number in range(0, c.size, 10)]


async def expire_together(c: Cluster) -> None:
    await c.redis.ask("MULTI", *[f"EXPIRE {key} {LONG:.0f}" for key in tenth_of_keys(c)], "EXEC")


async def add_members(c: Cluster, numbers: range) -> None:
    for part in in_parts(numbers):
        pairs = [word for number in part for word in (number, number)]
        places = [word for number in part for word in (number % 1000 / 10, number // 1000 / 10, number)]
        commands = {"HSET": pairs, "RPUSH": part, "SADD": part, "ZADD": pairs, "GEOADD": places, "PFADD": part}
        await c.redis.ask(*[[name, TAG + name.lower(), *words] for name, words in commands.items()])
        await c.redis.ask(*[f"XADD {TAG}xadd * field {number}" for number in part])
        await c.redis.ask(
            *[f"XGROUP CREATE {TAG}xadd group 0"] * (part[0] == 0), f"XREADGROUP GROUP group a STREAMS {TAG}xadd >"
        )


async def publish(c: Cluster) -> None:
    subscriber = await c.connect(REDIS_PORT)
    await subscriber.ask("SUBSCRIBE news")
    await c.redis.ask("PUBLISH news 1")
    await subscriber.reply()
    subscriber.transport.loseConnection()


async def sweep(c: Cluster) -> None:
    async def is_done() -> bool:
        return await c.clerk.count() <= c.kept["keys"] + 1

    await c.redis.ask(f"DEL {TAG}copy")
    await c.until(is_done)


async def copy_set(c: Cluster) -> None:
    c.kept["keys"] = await c.clerk.count()
    for part in in_parts(range(c.size)):
        await c.redis.ask(["SADD", TAG + "copy", *part])


def after(before: Work, row: Row, name: str) -> Row:
    """Return a row for the first call after an event."""
    return Row(f"{row.name}: first after {name}", row.run, "-", before)


async def restart_from_checkpoint(c: Cluster) -> None:
    await stop_after_checkpoint(c)
    await start(c)


def first_jobs(state: Any) -> Row:
    return Row(f"queue: ten {state} jobs", lambda c: c.clerk.queue(NAME).jobs(state, limit=10))


def clearing(grow: Callable[[Cluster, range], Any]) -> Row:
    return linear("queue: clear", lambda c: c.clerk.queue(NAME).clear(), after=lambda c: grow(c, range(c.size)))


def put_job(c: Cluster) -> Any:
    return c.clerk.queue(NAME).put("job")


QUEUE_ROWS = [
    JOB,
    Row("queue: count, counts", lambda c: together([c.clerk.queue(NAME).count(), count_queues(c.clerk, 10)])),
    Row("queue: put with a delay, cancel", add_and_cancel),
    Row("queue: fail, retry", fail_and_retry, before=put_job, after=finish_in_transaction),
    Row("transaction: finish a job", finish_in_transaction, before=put_job),
    METRICS,
]


async def fail_again(c: Cluster) -> None:
    await c.clerk.queue(NAME).clear()
    await fail_jobs(c, range(c.size))


RETRY_ALL = linear("queue: retry_all", lambda c: c.clerk.queue(NAME).retry_all(), after=fail_again)
IDLE_WORKER = Row("queue: next until a limit", lambda c: c.clerk.queue(NAME).next(wait=0.01))
WAITING_WORKER = Row("queue: a worker waits", wait_for_job)

TABLE = [
    Dimension(
        "keys, for calls",
        500,
        put_keys,
        [
            PUT,
            Row("get, entry, exists", lambda c: together([c.clerk.get(KEY), c.clerk.entry(KEY), c.clerk.exists(KEY)])),
            Row("typed", lambda c: c.clerk.typed(list[int]).put(TAG + "numbers", [1, 2])),
            Row("append, put_hash", lambda c: together([c.clerk.append(KEY, "1"), c.clerk.put_hash(KEY, "1")])),
            Row("increment, touch", lambda c: together([c.clerk.increment(TAG + "n"), c.clerk.touch(KEY, LONG)])),
            Row("update", lambda c: c.clerk.update(KEY, lambda _: "1")),
            Row("transact", lambda c: c.clerk.transact([Is(KEY, exists=True)], [Put(KEY, "1"), Get(KEY)])),
            Row("transaction: in two groups", lambda c: c.clerk.transaction(transfer)),
            Row("transaction: count", lambda c: c.clerk.transaction(partial(scan_and_put, 0))),
            Row("transaction: ten items", lambda c: c.clerk.transaction(partial(scan_and_put, 10))),
            Row("transaction: require a lock", write_under_lock),
            Row("get_many", lambda c: c.clerk.get_many([KEY, OTHER_KEY], atomic=True)),
            Row("put_many, delete_many", put_and_delete_many),
            Row("increment: with a time to live", lambda c: c.clerk.increment(TAG + "n", ttl=LONG)),
            Row("delete_prefix: of one key", put_and_delete_prefix),
            Row("watch, live_dict: until a limit", wait_in_vain),
            Row("count", lambda c: c.clerk.count(KEYS)),
            Row(
                "items, keys: ten",
                lambda c: together([read_all(f(KEYS, limit=10)) for f in (c.clerk.items, c.clerk.keys)]),
            ),
            linear("items: all", lambda c: read_all(c.clerk.items(KEYS))),
            Row("scan: a page", lambda c: c.clerk.scan(SHARD, None, bytes_max=KIB)),
            WATCH,
            Row("live_dict", lambda c: enter(c.clerk.live_dict(KEY))),
            LEASE,
            LOCK,
            Row("semaphore", lambda c: enter(c.clerk.semaphore(NAME, 3))),
            Row("election", lambda c: enter(c.clerk.election(NAME, "1"))),
            Row("once", lambda c: enter(c.clerk.once(NAME, 0.001)), after=lambda c: c.sleep(2)),
            JOB,
            Row("configuration", lambda c: c.clerk.configuration()),
            Row("close: a new Clerk", open_and_close),
            Row("query, owner, audit, probe", read_controllers),
            Row("set_user, edit_user, users, remove_user", change_users),
            Row("readdress", lambda c: c.admin.readdress(GID, c.endpoints(GID))),
            Row("etcd kv: put, deleterange", etcd_put_and_delete),
            Row("etcd kv: range", lambda c: c.etcd("kv/range", key=b"key/", range_end=b"key0", limit=10)),
            Row("etcd kv: range at a revision", etcd_read_the_past),
            Row("etcd kv: txn", etcd_transaction),
            Row("etcd kv: compaction", etcd_compact),
            ETCD_WATCH,
            ETCD_LEASE,
            Row("etcd lock, etcd election", etcd_lock_and_election),
            Row("etcd maintenance, etcd cluster, etcd auth", etcd_others),
            linear("etcd maintenance: hashkv", lambda c: c.etcd("maintenance/hashkv")),
            STATUS,
            METRICS,
            IDLE,
            after(restart_from_checkpoint, Row("count", lambda c: c.clerk.count(KEYS)), "a restart"),
            after(restart_from_checkpoint, Row("etcd kv: txn", etcd_transaction), "a restart"),
        ],
    ),
    Dimension(
        "keys, for tasks",
        500,
        put_keys,
        [
            CHECKPOINT,
            RESTART,
            COMPARISON,
            BACKUP,
            linear("usage", lambda c: measure_usage(c.clerk.router, "", 10, 10, lambda *_: None)),
            linear("set_quota, quotas, remove_quota", count_for_quota),
            linear("leave, join, move", leave, after=join),
            linear("trimming: of the history", lambda c: c.sleep(4), before=wait_for_trimming),
            linear(
                "etcd kv: deleterange of all",
                lambda c: c.etcd("kv/deleterange", key=b"key/", range_end=b"key0"),
                before=Cluster.connect_listeners,
                after=lambda c: put_keys(c, range(c.size)),
            ),
        ],
    ),
    Dimension(
        "keys that are deleted",
        500,
        put_keys,
        [
            DELETION._replace(name="delete_prefix: first after a restart", growth="-", before=restart_from_checkpoint),
            DELETION._replace(before=lambda c: c.clerk.count(KEYS)),  # this sorts the keys
            linear("put_many, get_many, delete_many: of as many", write_read_and_delete_many),
            linear("leave, join, move: with a history of deletions", leave, before=delete_while_watched, after=join),
            linear("trimming: of a history of deletions", lambda c: c.sleep(4), before=trim_deletions),
        ],
    ),
    Dimension("keys in a cache", 500, put_keys, [Row("eviction", evict_a_key, before=fill_cache, after=remove_quota)]),
    Dimension("keys, with three members", 300, put_keys, [PUT, SNAPSHOT], members=3),
    Dimension(
        "keys with a time to live",
        400,
        lambda c, numbers: put_keys(c, numbers, ttl=LONG),
        [
            Row("put: with a time to live", lambda c: c.clerk.put(KEY, "1", ttl=LONG), before=lambda c: c.sleep(2)),
            IDLE,
            CHECKPOINT,
            RESTART,
            MOVE,
            linear("expiry", expire, before=lambda c: put_keys(c, range(c.size // 4), TAG + "short/", ttl=1)),
        ],
    ),
    Dimension(
        "bytes of a value",
        10 * KIB,
        put_large_values,
        [
            linear("put", lambda c: c.clerk.put(KEY, large(c))),
            linear("get", lambda c: c.clerk.get(KEY)),
            linear("append", lambda c: c.clerk.append(KEY, "x")),
            Row("exists", lambda c: c.clerk.exists(KEY)),
            Row("keys, count", lambda c: together([read_all(c.clerk.keys(KEYS)), c.clerk.count(KEYS)])),
            Row("transact: a condition", lambda c: c.clerk.transact([Is(KEY, exists=True)], [Delete(TAG + "absent")])),
            linear("items: all", lambda c: read_all(c.clerk.items(KEYS)), memory_max=128 * MIB),
            linear("etcd kv: range", lambda c: c.etcd("kv/range", key=b"one")),
            Row("etcd kv: range of keys", lambda c: c.etcd("kv/range", key=b"key/", range_end=b"key0", keys_only=True)),
            linear("redis string: SET", lambda c: c.redis.ask(["SET", TAG + "large", large(c)])),
            redis("string", "GET @large", growth="n"),
            redis("bit", "SETBIT @large 7 1", "BITCOUNT @large", growth="n"),
            STATUS,
            CHECKPOINT,
            COMPARISON,
            BACKUP,
            linear("restore", restore_backup),
            RESTART,
            MOVE,
            linear("append: 200 times, watched", append_often, memory_max=192 * MIB),
        ],
        turn_max=COPYING_TURN_MAX,
    ),
    Dimension("bytes of a value, with three members", 10 * KIB, put_large_values, [SNAPSHOT], 3, COPYING_TURN_MAX),
    Dimension(
        "waiting jobs",
        500,
        add_jobs,
        [
            *QUEUE_ROWS,
            Row("queue: give_back", give_job_back),
            first_jobs("waiting"),
            linear("queue: all jobs", lambda c: c.clerk.queue(NAME).jobs()),
            clearing(add_jobs),
            after(restart_from_checkpoint, METRICS, "a restart"),
            after(restart_from_checkpoint, JOB, "a restart"),
            after(move_there_and_back, JOB, "a move"),
            JOB._replace(name="queue: after these"),
        ],
    ),
    Dimension(
        "events of a topic",
        500,
        add_events,
        [
            Row("topic: publish, seek, next, finish", consume_event),
            Row("topic: the oldest event", lambda c: c.clerk.topic(NAME).follow().next()),
            Row("topic: info", lambda c: c.clerk.topic(NAME).info()),
        ],
    ),
    Dimension(
        "waiting jobs in each of 20 queues", 10, add_to_queues, [Row("queue: a job of each", do_job_of_each_queue)]
    ),
    Dimension("running jobs", 100, run_jobs, [*QUEUE_ROWS, WAITING_WORKER, first_jobs("running")]),
    Dimension(
        "delayed jobs",
        100,
        lambda c, numbers: begin_jobs(c, numbers, {"ttl": LONG}, True),
        [*QUEUE_ROWS, WAITING_WORKER],
    ),
    Dimension(
        "jobs that were added with a delay",
        100,
        delay_jobs,
        [*QUEUE_ROWS, WAITING_WORKER, IDLE_WORKER, *map(first_jobs, ("delayed", "waiting")), clearing(delay_jobs)],
    ),
    Dimension(
        "failed jobs",
        100,
        fail_jobs,
        [*QUEUE_ROWS, WAITING_WORKER, IDLE_WORKER, first_jobs("failed"), RETRY_ALL, clearing(fail_jobs)],
    ),
    Dimension("abandoned jobs", 100, lambda c, numbers: begin_jobs(c, numbers, None), QUEUE_ROWS),
    waiters_for("waiters for a lock", lambda clerk: clerk.lock(NAME, ttl=LONG)),
    waiters_for("waiters for a semaphore", lambda clerk: clerk.semaphore(NAME, 3, ttl=LONG)),
    waiters_for("candidates of an election", lambda clerk: clerk.election(NAME, "1", ttl=LONG)),
    Dimension(
        "watches",
        20,
        add_watches,
        [
            PUT,
            Row("put: of a watched key", wake_one_watch),
            linear("put: of all", wake_all_watches),
            WATCH,
            ETCD_WATCH,
            LOCK,
            STATUS,
            IDLE,
        ],
    ),
    Dimension(
        "leases",
        100,
        add_leases,
        [
            PUT,
            LEASE,
            LOCK,
            ETCD_LEASE,
            linear("etcd lease: leases", lambda c: c.etcd("lease/leases")),
            STATUS,
            IDLE,
            CHECKPOINT,
            MOVE,
        ],
    ),
    Dimension(
        "keys of Redis",
        300,
        set_redis_keys,
        [
            redis("string", "SET @new 1", "INCR @new", "MGET @new @1"),
            redis("key", "EXPIRE @new 1000", "RENAME @new @newer", "COPY @newer @new", "DEL @newer"),
            redis("dump", "DUMP @new"),
            redis("database", "DBSIZE", "SCAN 0", "RANDOMKEY"),
            redis("database", "KEYS *new", growth="n"),
            redis("transaction", "WATCH @new", "MULTI", "INCR @new", "EXEC"),
            redis("connection, redis client, redis info", "PING", "INFO", "CLIENT LIST"),
            redis("discovery", "SENTINEL MASTERS", "CLUSTER SLOTS"),
            Row("redis process: EVAL with many calls", lambda c: c.redis.ask(["EVAL", MANY_CALLS, 1, TAG + "new"])),
            redis("script", "EVAL return(redis.call('incr',KEYS[1])) 1 @new"),
            linear("redis key: EXISTS of a tenth", lambda c: c.redis.ask(["EXISTS", *tenth_of_keys(c)])),
            linear("redis transaction: MULTI of a tenth", expire_together),
            Row("redis channel: SUBSCRIBE PUBLISH", publish),
            redis("database", "FLUSHDB", growth="n", after=lambda c: set_redis_keys(c, range(c.size))),
        ],
    ),
    Dimension(
        "members of a collection",
        200,
        add_members,
        [
            redis("hash", "HSET @hset new 1", "HGET @hset MIDDLE", "HLEN @hset", "HSCAN @hset 0", "HDEL @hset new"),
            redis("hash", "HGETALL @hset", growth="n"),
            redis("list", "LPUSH @rpush 1", "LINDEX @rpush MIDDLE", "LRANGE @rpush 0 9", "BRPOP @rpush 1"),
            redis("set", "SADD @sadd new", "SISMEMBER @sadd MIDDLE", "SRANDMEMBER @sadd", "SREM @sadd new"),
            redis("set", "SADD @small 1", "SINTER @sadd @small"),
            redis("sorted_set", "ZADD @zadd 5 new", "ZRANK @zadd MIDDLE", "ZRANGE @zadd 0 9", "ZREM @zadd new"),
            redis("stream", "XADD @xadd * field 1", "XLEN @xadd", "XREVRANGE @xadd + - COUNT 10"),
            redis("group", "XADD @xadd * f 1", "XREADGROUP GROUP group b STREAMS @xadd >", "XPENDING @xadd group"),
            redis(
                "group", "XAUTOCLAIM @xadd group b 0 0 COUNT 1", "XPENDING @xadd group - + 9 b", "XINFO GROUPS @xadd"
            ),
            redis("database", "DBSIZE", "INFO ALL"),
            redis("geo", "GEOPOS @geoadd MIDDLE", "GEOSEARCH @geoadd FROMMEMBER 5 BYRADIUS 1 km"),
            redis("hyperloglog", "PFADD @pfadd new", "PFCOUNT @pfadd"),
            redis("sort", "SORT @rpush LIMIT 0 10", growth="n"),
            redis("key", "EXPIRE @sadd 100000", "TYPE @sadd", "PERSIST @sadd"),
            redis("key", "RENAME @sadd @renamed", "RENAME @renamed @sadd"),
            linear("sweeper: of Redis", sweep, before=copy_set),
            redis("list", "LTRIM @rpush 5 -1", "LTRIM @rpush 0 -6"),
            redis("sorted_set", "ZREMRANGEBYRANK @zadd 0 4"),
            redis("list, stream", "LTRIM @rpush MIDDLE -1", "XTRIM @xadd MAXLEN MIDDLE", growth="n"),
            redis("sorted_set", "ZREMRANGEBYSCORE @zadd 0 MIDDLE", growth="n"),
        ],
    ),
]
