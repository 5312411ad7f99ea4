"""Load while a large shard moves: ``python -m benchmarks.loads.shard_move TASK``.

It fills one shard and measures the highest rate of puts. Then it puts at a share of that rate, evenly to three shards:
the one that moves, another one of the source group, and one of the target group. It also appends to keys in the shard
that moves. After the move, the target group hashes its keys as for a consistency check. Finally, every key is read and
compared with what was acknowledged.

It prints ``moving`` when the move is requested, ``half`` when half of the shard has been copied, ``moved`` when no
migration is left, ``hashing`` before the check, and finally a Moved as JSON.
"""

import json
import sys
from dataclasses import asdict, dataclass, field
from random import Random
from time import perf_counter
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from benchmarks.loads.closed_loop import gather, run
from benchmarks.loads.open_loop import CallLog, OpenLoop
from benchmarks.shared.load_task_and_outcome import TIMEOUT_SECONDS, Argument
from benchmarks.shared.sample_statistics import percentile
from twisted_kv import Clerk, ControllerClerk
from twisted_kv.errors import OutcomeUnknown
from twisted_kv.operations.cluster_status.query import is_status, query_all
from twisted_kv.replica.tasks.consistency_check import AGAIN_SECONDS
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.peer_messages import DIGESTS_REQUEST, DigestsRequest
from twisted_kv.transport.protocol import ANSWERS, PEER_DIGESTS

AT_ONCE: Final = 256
OTHER_KEYS: Final = 1_000
CHAINS: Final = 8
CHAIN_SECONDS: Final = 0.05
POLL_SECONDS: Final = 0.25
SETTLE_SECONDS: Final = 1.0
STRIDE: Final = 1_000_003
"""A prime, so that consecutive puts go to distant keys."""
STREAMS: Final = ("moved", "source", "target")


@dataclass(frozen=True)
class Move(Argument):
    """The task.

    Attributes:
        servers: endpoints of the servers of the source group, then as many of the target group.
        keys: number of keys in the shard that moves, of ``value_bytes`` each.
        share: rate of puts, as a share of the highest.
        saturation_seconds: duration of the closed loop.
        quiet_seconds: duration of the load before and after the move.
        rate: puts per second, in place of the share; 0: not given.
    """

    endpoints: tuple[str, ...]
    servers: tuple[str, ...]
    source: int
    target: int
    keys: int
    value_bytes: int
    share: float
    saturation_seconds: float
    quiet_seconds: float
    rate: float = 0.0


@dataclass(frozen=True)
class Snapshot:
    """The progress of the move according to the servers.

    Attributes:
        seconds: since the request.
        bytes, total_bytes: copied so far, and in total.
    """

    seconds: float
    bytes: int
    total_bytes: int


@dataclass(frozen=True)
class Phase:
    """Latencies of puts in one phase, in milliseconds."""

    puts: int
    p50_ms: float
    p99_ms: float
    max_ms: float


@dataclass
class Moved:
    """The result.

    Attributes:
        fill_seconds: duration of the first puts of all keys.
        saturation: puts per second of the closed loop.
        rate: puts per second of the load.
        move_seconds: from the request until no migration was left.
        gap_ms: longest time without an answer for the shard that moved.
        hash_seconds: duration of the consistency check.
        before, during, after, hashing: stream → latencies before, during and after the move, and during the check.
        stalls_ms: server → longest stall of its reactor during the move.
        checked, lost: number of keys read, and of those with a wrong value; ``first_lost`` is one of these.
        appends, appends_wrong: number of acknowledged appends, and of missing, repeated or reordered ones.
        errors: stream and class → number of failed calls.
        late_ms: highest delay caused by the load process itself.
    """

    fill_seconds: float = 0.0
    saturation: float = 0.0
    rate: float = 0.0
    move_seconds: float = 0.0
    gap_ms: float = 0.0
    hash_seconds: float = 0.0
    before: dict[str, Phase] = field(default_factory=dict)
    during: dict[str, Phase] = field(default_factory=dict)
    after: dict[str, Phase] = field(default_factory=dict)
    hashing: dict[str, Phase] = field(default_factory=dict)
    snapshots: list[Snapshot] = field(default_factory=list)
    stalls_ms: dict[str, float] = field(default_factory=dict)
    checked: int = 0
    lost: int = 0
    first_lost: str = ""
    appends: int = 0
    appends_wrong: int = 0
    errors: dict[str, int] = field(default_factory=dict)
    first_errors: dict[str, str] = field(default_factory=dict)
    late_ms: float = 0.0


class Chain:
    """Appends numbers to one key, one after the other, and can check its value.

    Attributes:
        acknowledged: acknowledged numbers.
        unknown: numbers that may be in the value, once.
    """

    def __init__(self, key: str) -> None:
        self.key = key
        self.acknowledged: list[int] = []
        self.unknown: set[int] = set()

    async def run(self, reactor: Any, clerk: Clerk, stopped: list[bool]) -> None:
        """Append until ``stopped`` is not empty."""
        number = 0
        while not stopped:
            number += 1
            try:
                await clerk.append(self.key, f"{number} ")
                self.acknowledged.append(number)
            except OutcomeUnknown:
                self.unknown.add(number)
            except Exception as error:
                print(f"append: {error}", file=sys.stderr)
            await deferLater(reactor, CHAIN_SECONDS)

    def count_errors(self, value: str) -> int:
        """Return how many numbers are missing, superfluous, or out of order.

        >>> chain = Chain("k")
        >>> chain.acknowledged, chain.unknown = [1, 3], {2}
        >>> [chain.count_errors(value) for value in ("1 3 ", "1 2 3 ", "1 ", "1 1 3 ", "3 1 ", "1 3 4 ")]
        [0, 0, 1, 1, 1, 1]
        """
        found = [int(word) for word in value.split()]
        missing = len(set(self.acknowledged) - set(found))
        foreign = len(set(found) - set(self.acknowledged) - self.unknown)
        twice = len(found) - len(set(found))
        return missing + foreign + twice or int(found != sorted(found))


class Values:
    """The expected values in the shard that moves."""

    def __init__(self, tag: str, keys: int, value_bytes: int) -> None:
        self._tag = tag
        self._padding = "v" * value_bytes
        self._bytes = value_bytes
        self._acknowledged: dict[int, int] = {}
        self._unknown: dict[int, int] = {}
        self.keys = keys

    def key(self, number: int) -> str:
        """Return the key with a number from 0 to ``keys`` − 1."""
        return f"{{{self._tag}}}{number:08d}"

    def value(self, number: int, version: int) -> str:
        """Return the value of a version; all have the same length."""
        return f"{number}.{version}.{self._padding}"[: self._bytes]

    def record(self, number: int, version: int, acknowledged: bool) -> None:
        """Record that a version was written, or may have been."""
        if acknowledged:
            self._acknowledged[number] = version
            self._unknown.pop(number, None)
        else:
            self._unknown[number] = version

    def is_right(self, number: int, value: str) -> bool:
        """Return whether a value is possible."""
        version = self._acknowledged.get(number, 0)
        return value in (self.value(number, version), self.value(number, self._unknown.get(number, version)))


def tag_of(shard: int, shards: int) -> str:
    """Return a tag whose keys all belong to a shard.

    >>> shard_of(f"{{{tag_of(7, 128)}}}x", 128)
    7
    """
    return next(tag for number in range(1_000_000) if shard_of(tag := f"t{number}", shards) == shard)


def phase_of(latencies_us: list[int]) -> Phase:
    """Return the summary of ascending latencies."""
    if not latencies_us:
        return Phase(0, 0.0, 0.0, 0.0)
    p50, p99 = (percentile(latencies_us, percent) / 1000 for percent in (50, 99))
    return Phase(len(latencies_us), p50, p99, latencies_us[-1] / 1000)


class MoveLoad:
    """Runs the task."""

    def __init__(self, reactor: Any, move: Move) -> None:
        self._reactor = reactor
        self._move = move
        self._clerk = Clerk(list(move.endpoints), reactor)
        self._administrator = ControllerClerk(list(move.endpoints), reactor)
        self._network = PBNetwork(reactor)
        self._random = Random(1)
        self._call_logs = {stream: CallLog() for stream in STREAMS}
        self._moved = Moved()
        self._version = 0

    async def run(self) -> str:
        """Run everything; return a Moved as JSON."""
        move, moved = self._move, self._moved
        try:
            configuration = await self._administrator.query()
            shards, self._before = configuration.shards, configuration.num
            leaving, staying = [shard for shard, gid in enumerate(shards) if gid == move.source][:2]
            tags = [tag_of(shard, len(shards)) for shard in (leaving, staying, shards.index(move.target))]
            self._tags = dict(zip(STREAMS, tags, strict=True))
            self._values = Values(tags[0], move.keys, move.value_bytes)
            moved.fill_seconds = await self._fill()
            moved.saturation = await self._saturate()
            moved.rate = move.rate or move.share * moved.saturation
            await self._under_load(leaving)
            await self._check()
        finally:
            await self._clerk.close()
            await self._administrator.close()
            await self._network.close()
        return json.dumps(asdict(moved))

    async def _fill(self) -> float:
        started = perf_counter()
        numbers = iter(range(self._move.keys))

        async def worker() -> None:
            for number in numbers:
                await self._clerk.put(self._values.key(number), self._values.value(number, 0), timeout=TIMEOUT_SECONDS)

        await gather([worker() for _ in range(AT_ONCE)])
        return perf_counter() - started

    async def _saturate(self) -> float:
        """Run the closed loop over the keys of the load; return its rate."""
        ends = perf_counter() + self._move.saturation_seconds
        answered = 0

        async def one(number: int) -> None:
            nonlocal answered
            while perf_counter() < ends:
                await self._put(STREAMS[number % len(STREAMS)])
                answered += 1

        await gather([one(number) for number in range(AT_ONCE)])
        return answered / self._move.saturation_seconds

    def _put(self, stream: str) -> Deferred[Any]:
        if stream == "moved":
            # Every key once before the first is repeated, so a key never has two puts in flight.
            self._version += 1
            version, number = self._version, self._version * STRIDE % self._values.keys
            done = self._clerk.put(self._values.key(number), self._values.value(number, version))

            def ended(result: Any) -> Any:
                self._values.record(number, version, acknowledged=not isinstance(result, Failure))
                return result

            return done.addBoth(ended)
        number = int(self._random.random() * OTHER_KEYS)
        return self._clerk.put(f"{{{self._tags[stream]}}}{number:08d}", self._values.value(number, 0))

    async def _under_load(self, shard: int) -> None:
        move, moved = self._move, self._moved
        chains = [Chain(f"{{{self._tags['moved']}}}chain{number}") for number in range(CHAINS)]
        stopped: list[bool] = []

        def issue(number: int, due: float) -> None:
            stream = STREAMS[number % len(STREAMS)]
            self._call_logs[stream].record(due, self._put(stream))

        open_loop = OpenLoop(self._reactor, moved.rate, issue)
        loads = [Deferred.fromCoroutine(open_loop.run())]
        loads += [Deferred.fromCoroutine(chain.run(self._reactor, self._clerk, stopped)) for chain in chains]
        await deferLater(self._reactor, SETTLE_SECONDS)
        started = perf_counter()
        await deferLater(self._reactor, move.quiet_seconds)
        called = perf_counter()
        print("moving", flush=True)
        await self._administrator.move(shard, move.target, timeout=TIMEOUT_SECONDS)
        await self._wait_until_moved(called)
        ended = perf_counter()
        print("moved", flush=True)
        await deferLater(self._reactor, move.quiet_seconds)
        finished = perf_counter()
        print("hashing", flush=True)
        await gather([self._hash_keys(endpoint) for endpoint in move.servers[len(move.servers) // 2 :]])
        moved.hash_seconds = perf_counter() - finished
        open_loop.stop()
        stopped.append(True)
        await DeferredList(loads)
        moved.move_seconds = ended - called
        moved.gap_ms = 1000 * self._call_logs["moved"].longest_gap(called, ended)
        moved.late_ms = 1000 * open_loop.late
        for stream, call_log in self._call_logs.items():
            moved.before[stream] = phase_of(call_log.between(started, called))
            moved.during[stream] = phase_of(call_log.between(called, ended))
            moved.after[stream] = phase_of(call_log.between(ended, finished))
            moved.hashing[stream] = phase_of(call_log.between(finished, finished + moved.hash_seconds))
            for name, count in call_log.errors.items():
                moved.errors[f"{stream} {name}"] = count
                moved.first_errors[f"{stream} {name}"] = call_log.first_errors[name]
        for chain in chains:
            moved.appends += len(chain.acknowledged)
            moved.appends_wrong += chain.count_errors(await self._clerk.get(chain.key, timeout=TIMEOUT_SECONDS))

    async def _hash_keys(self, endpoint: str) -> None:
        """Request the hashes of a server of the target group until it has them, as its leader does every hour."""
        request = DIGESTS_REQUEST.encode(DigestsRequest(self._move.target, 0))
        while (
            ANSWERS.decode(await self._network.call(endpoint, PEER_DIGESTS, request, TIMEOUT_SECONDS)).state != "told"
        ):
            await deferLater(self._reactor, AGAIN_SECONDS)

    async def _wait_until_moved(self, called: float) -> None:
        """Poll the servers until no migration is left."""
        half = False
        while True:
            await deferLater(self._reactor, POLL_SECONDS)
            answers = await query_all(self._network, self._move.servers, "status")
            members = [answer for answer in answers.values() if is_status(answer)]
            newest = max(member["configuration"] for member in members)
            arriving = [copy for member in members for copy in member["arriving"]]
            if arriving:
                here, total = max((copy["bytes"], copy["total_bytes"]) for copy in arriving)
                self._moved.snapshots.append(Snapshot(perf_counter() - called, here, total))
                if not half and 2 * here >= total:
                    half = True
                    print("half", flush=True)
            for at, answer in answers.items():
                if is_status(answer):
                    self._moved.stalls_ms[at] = max(self._moved.stalls_ms.get(at, 0.0), answer["stall_ms"])
            done = not any(member["migrations"] or member["configuration"] < newest for member in members)
            if done and len(members) == len(self._move.servers) and newest > self._before:
                return

    async def _check(self) -> None:
        """Read every key."""
        numbers = iter(range(self._values.keys))

        async def worker() -> None:
            for number in numbers:
                value = await self._clerk.get(self._values.key(number), timeout=TIMEOUT_SECONDS)
                self._moved.checked += 1
                if not self._values.is_right(number, value):
                    self._moved.lost += 1
                    self._moved.first_lost = self._moved.first_lost or f"{self._values.key(number)}: {value[:40]!r}"

        await gather([worker() for _ in range(AT_ONCE)])


if __name__ == "__main__":
    run(lambda reactor: MoveLoad(reactor, Move.from_argument(sys.argv[1])).run())
