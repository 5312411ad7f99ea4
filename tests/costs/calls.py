"""The calls and loads of the cost table.

A row's name begins with the public calls that it covers, which test_costs.py compares with the API reference. Keys are
fixed, so a row uses the same groups in every run.
"""

from collections.abc import Callable
from functools import partial
from hashlib import sha256
from random import Random
from typing import Any, NamedTuple

from tests.costs.metered_cluster import MeteredCluster
from tests.growth.growth_cluster import REDIS_PORT, Stream
from tests.growth.growth_table import enter, read_all, together
from twisted_kv import Is, Put
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.constants import WATCH_POLL_SECONDS

VALUE = "x" * 100
PARTITIONS = 16
CLERKS = 4
"""The number of new Clerks whose costs are averaged, because each picks a controller at random."""
REDIS_CONNECTIONS, REDIS_ROUNDS = 20, 2


class Call(NamedTuple):
    """A call of a Clerk that already has its connections and sessions. The median of several runs counts.

    Attributes:
        before, after: functions that are not measured. ``run`` gets the result of ``before`` instead of the Clerk, and
            ``after`` gets the result of ``run``.
    """

    name: str
    run: Callable[[Any], Any]
    before: Callable[[Clerk], Any] = lambda clerk: clerk
    after: Callable[[Any], Any] = lambda result: None


class Load(NamedTuple):
    """Work that is measured once, and whose costs are divided by ``units``.

    Attributes:
        prepare: a coroutine function that is not measured. It returns the function to measure.
        clerks: the number by which the connections are divided.
        rounds: how many of the units run one after another, or 0 if the duration means nothing.
        includes_upkeep: as for ``Usage``.
        is_long: whether it lets so much time pass that only the long test measures it with many groups.
    """

    name: str
    prepare: Callable[[MeteredCluster], Any]
    units: float
    clerks: int = 1
    rounds: int = 0
    includes_upkeep: bool = False
    is_long: bool = False


def keys(prefix: str, amount: int) -> list[str]:
    """Return keys that are spread over the shards. Keys with consecutive numbers would use only some groups."""
    return [prefix + sha256(b"%d" % number).hexdigest()[:6] for number in range(amount)]


def values(prefix: str, amount: int) -> dict[str, str]:
    return dict.fromkeys(keys(prefix, amount), VALUE)


async def store_keys(clerk: Clerk) -> None:
    """Store the keys that the calls read."""
    await clerk.put_many({"key": VALUE} | values("many/", 1000) | values("few/", 10) | values("{few}/", 10))


# ── calls ──


def storing(prefix: str, amount: int) -> Callable[[Clerk], Any]:
    return lambda clerk: clerk.put_many(values(prefix, amount)).addCallback(lambda _: clerk)


async def change_keys(amount: int, tx: Any) -> None:
    await tx.get_many(keys("many/", amount))
    for key in keys("many/", amount):
        tx.put(key, VALUE)


async def scan_and_put(tx: Any) -> None:
    await read_all(tx.items("{few}/"))
    tx.put("key", VALUE)


async def start_watch(prefix: str, clerk: Clerk) -> Any:
    watch = clerk.watch(prefix)
    await watch.started
    return watch


async def watch_one_put(clerk: Clerk) -> None:
    async with clerk.watch(key="key") as watch:
        await together([watch.next(), clerk.put("key", VALUE)])


async def put_with_lease(clerk: Clerk) -> None:
    async with clerk.lease(10) as lease:
        await clerk.put("leased", VALUE, lease=lease)


async def add_job(clerk: Clerk) -> Any:
    await clerk.queue("jobs").put(VALUE)
    return clerk.queue("jobs")


async def add_partitioned_job(clerk: Clerk) -> Any:
    """Keep a backlog in every partition, as in a queue whose workers are busy."""
    queue = clerk.queue("partitioned jobs", partitions=PARTITIONS)
    if not await queue.count():
        await together([queue.put(VALUE) for _ in range(16 * PARTITIONS)])
    return queue


async def add_event(clerk: Any) -> Any:
    """Return a consumer that has finished one event, and has another one to take."""
    consumer = clerk.topic("consumed").consumer("consumer")
    await clerk.topic("consumed").publish(VALUE)
    await consume_event(consumer)
    await clerk.topic("consumed").publish(VALUE)
    return consumer


async def consume_event(consumer: Any) -> Any:
    await enter(await consumer.next())
    return consumer


async def do_job(queue: Any) -> None:
    await enter(await queue.next())


async def forget_once(clerk: Clerk) -> Clerk:
    await clerk.delete_many([key async for key in clerk.keys("once")])
    return clerk


def close(closable: Any) -> Any:
    return closable.close()


SOME = keys("many/", 16)

CALLS = [
    Call("get", lambda clerk: clerk.get("key")),
    Call("entry", lambda clerk: clerk.entry("key")),
    Call("exists", lambda clerk: clerk.exists("key")),
    Call("put", lambda clerk: clerk.put("key", VALUE)),
    Call("typed: put", lambda clerk: clerk.typed(list[int]).put("numbers", [1, 2])),
    Call("append", lambda clerk: clerk.append("text", "x")),
    Call("increment", lambda clerk: clerk.increment("counter")),
    Call("put_hash", lambda clerk: clerk.put_hash("hash", "x")),
    Call("delete", lambda clerk: clerk.delete(*keys("deleted/", 1)), storing("deleted/", 1)),
    Call("update", lambda clerk: clerk.update("key", lambda value: value)),
    Call("touch", lambda clerk: clerk.touch("key", None)),
    Call("get_many: 16 keys", lambda clerk: clerk.get_many(SOME)),
    Call("get_many: 16 keys, atomic", lambda clerk: clerk.get_many(SOME, atomic=True)),
    Call("get_many: atomic, one key missing", lambda clerk: clerk.get_many([*SOME[1:], "missing"], atomic=True)),
    Call("put_many: 16 keys", lambda clerk: clerk.put_many(values("many/", 16))),
    Call("put_many: 16 keys, atomic", lambda clerk: clerk.put_many(values("many/", 16), atomic=True)),
    Call("delete_many: 16 keys", lambda clerk: clerk.delete_many(keys("deleted/", 16)), storing("deleted/", 16)),
    Call("delete_prefix: 10 keys", lambda clerk: clerk.delete_prefix("deleted/"), storing("deleted/", 10)),
    Call("delete_prefix: 10 keys, tag", lambda clerk: clerk.delete_prefix("{deleted}/"), storing("{deleted}/", 10)),
    Call("transact: 2 keys", lambda clerk: clerk.transact([Is("key", exists=True)], [Put(SOME[0], VALUE)])),
    Call("transaction: 1 key", lambda clerk: clerk.transaction(partial(change_keys, 1))),
    Call("transaction: 10 keys", lambda clerk: clerk.transaction(partial(change_keys, 10))),
    Call("transaction: scan of 10 keys, put", lambda clerk: clerk.transaction(scan_and_put)),
    Call("items: 10 keys", lambda clerk: read_all(clerk.items("few/"))),
    Call("items: 10 keys, tag", lambda clerk: read_all(clerk.items("{few}/"))),
    Call("items: first 20 of 1,000", lambda clerk: read_all(clerk.items("many/", limit=20))),
    Call("keys: 1,000", lambda clerk: read_all(clerk.keys("many/"))),
    Call("count", lambda clerk: clerk.count("many/")),
    Call("scan: one shard", lambda clerk: clerk.scan(0, None, 1000)),
    Call("leader", lambda clerk: clerk.leader("election")),
    Call("queue: put", lambda clerk: clerk.queue("waiting").put(VALUE)),
    Call("queue: next, finish", do_job, add_job),
    Call("partitioned queue: put", lambda queue: queue.put(VALUE), add_partitioned_job),
    Call("partitioned queue: next, finish", do_job, add_partitioned_job),
    Call("queue: counts", lambda clerk: clerk.queue("waiting").counts()),
    Call("topic: publish", lambda clerk: clerk.topic("topic").publish(VALUE)),
    Call("topic: next, finish", consume_event, add_event, close),
    Call("lease: grant, put, revoke", put_with_lease),
    Call("lock: acquire, release", lambda clerk: enter(clerk.lock("lock"))),
    Call("semaphore: acquire, release", lambda clerk: enter(clerk.semaphore("semaphore", 3))),
    Call("election: win, resign", lambda clerk: enter(clerk.election("election", "name"))),
    Call("once", lambda clerk: enter(clerk.once("once", 60)), forget_once),
    Call("watch: start on a prefix", partial(start_watch, "few/"), after=close),
    Call("watch: start on a key, one put", watch_one_put),
    Call("live_dict: load 10 keys", lambda clerk: enter(clerk.live_dict("few/"))),
]


# ── loads ──


def new_clerks(name: str, use: Callable[[Clerk], Any]) -> Load:
    """Return the row of a Clerk's first calls."""

    async def prepare(cluster: MeteredCluster) -> Any:
        clerks = [cluster.open_clerk() for _ in range(CLERKS)]

        async def use_each() -> None:
            for clerk in clerks:
                await use(clerk)

        return use_each

    return Load(name, prepare, CLERKS, CLERKS)


async def put_and_close(clerk: Clerk) -> None:
    await clerk.put("key", VALUE)
    await clerk.close()


async def steady_writer(cluster: MeteredCluster) -> Any:
    clerk = cluster.open_clerk()
    await clerk.put_many(values("many/", 1000))

    async def write() -> None:
        for key in keys("many/", 200):
            await together([clerk.put(key, VALUE), cluster.sleep(0.1)])

    return write


def idle(name: str, seconds: float, begin: Callable[[Clerk], Any] | None = None) -> Load:
    """Return the row of an idle minute, measured for ``seconds``. Without ``begin``, it counts the servers' upkeep."""

    async def prepare(cluster: MeteredCluster) -> Any:
        if begin is not None:
            cluster.kept[name] = await begin(cluster.open_clerk())
        await cluster.sleep(1)  # trailing followers get the entries of earlier work
        return partial(cluster.sleep, seconds)

    return Load(name, prepare, seconds / 60, includes_upkeep=begin is None, is_long=begin is not None)


async def hold_lease(clerk: Clerk) -> Any:
    await clerk.put("leased", VALUE, lease=(lease := await clerk.lease(10)))
    return lease


async def wait_for_changes(clerk: Clerk) -> Any:
    await (keys := clerk.live_dict("few/")).complete
    return keys


def redis(name: str, make_pipeline: Callable[[Random], list[list[str]]]) -> Load:
    """Return the row of a pipeline that many connections send concurrently."""

    async def prepare(cluster: MeteredCluster) -> Any:
        await cluster.start_listener()
        streams, random = [await cluster.connect(REDIS_PORT) for _ in range(REDIS_CONNECTIONS)], Random(1)
        if "redis" not in cluster.kept:
            cluster.kept["redis"] = await streams[0].ask(*[f"SET read{number} {VALUE}" for number in range(512)])

        async def send(stream: Stream, pipelines: list[list[list[str]]]) -> None:
            for pipeline in pipelines:
                await stream.ask(*pipeline)

        def run() -> Any:
            return together([send(each, [make_pipeline(random) for _ in range(REDIS_ROUNDS)]) for each in streams])

        await run()
        return run

    return Load(name, prepare, REDIS_CONNECTIONS * REDIS_ROUNDS, rounds=REDIS_ROUNDS)


def new_key(random: Random) -> str:
    return f"new{random.getrandbits(40)}"


def keys_to_read(random: Random) -> list[str]:
    return [*[f"read{random.getrandbits(9)}" for _ in range(15)], new_key(random)]


# Leases and watches make the groups log clock entries for a while, so the idle rows come first.
ROWS: list[Call | Load] = [
    idle("idle minute: cluster", 2),
    idle("idle minute: Clerk with a lease", 15, hold_lease),
    new_clerks("close: new Clerk, put, close", put_and_close),
    new_clerks("count: new Clerk", lambda clerk: clerk.count("many/")),
    new_clerks("configuration: new Clerk", lambda clerk: clerk.configuration()),
    Load("put: steady writer", steady_writer, 200, is_long=True),
    idle("idle minute: watcher of a prefix", WATCH_POLL_SECONDS, wait_for_changes),
    *CALLS,
    redis("redis: SET", lambda random: [["SET", new_key(random), VALUE]]),
    redis("redis: pipeline of 16 SET", lambda random: [["SET", new_key(random), VALUE] for _ in range(16)]),
    redis("redis: pipeline of 16 GET, one miss", lambda random: [["GET", key] for key in keys_to_read(random)]),
    redis("redis: MGET of 16 keys, one miss", lambda random: [["MGET", *keys_to_read(random)]]),
]
SHORT_ROWS = [row for row in ROWS if not (isinstance(row, Load) and row.is_long)]
