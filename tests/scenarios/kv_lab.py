"""The cluster of the public courses' key/value suites, and their generic test.

One group of 3, 5 or 7 servers owns all shards. Its single controller never fails, because the courses' clerks reach all
servers at all times. Everything runs in simulated time. ``lab_cluster.LabCluster`` defines the sizes of "Raft state"
and "snapshot".
"""

from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred

from tests.scenarios.lab_cluster import SHARDS, TIMEOUT_SECONDS, Settings, SimulatedLabCluster
from twisted_kv.client.clerk import Clerk
from twisted_kv.errors import KVError
from twisted_kv.simulation.checkers.history import CallHistory, RecordedCall, Verb
from twisted_kv.simulation.checkers.linearizability import findings
from twisted_kv.simulation.cluster.cluster import Cluster, ClusterOptions
from twisted_kv.simulation.workloads.keys import LAB_MIX, Client
from twisted_kv.simulation.world.network import Traffic
from twisted_kv.simulation.world.world import World, between, one_of, weighted
from twisted_kv.transport.protocol import PEER_ROWS

GID = 100
ITERATIONS = 3
LOG_BYTES_MAX = 1000
"""``maxraftstate`` of the courses, in bytes."""


class KvLab(SimulatedLabCluster):
    """One controller and one group.

    Args:
        servers: size of the group.
        shards: usually one, as the courses' service has no shards.
        consensus: the core of all servers.

    Attributes:
        nodes: numbers of the servers.
        history: calls and results of ``recorded`` and of the generic test.
    """

    def __init__(
        self, path: Path, servers: int, log_bytes_max: int = -1, shards: int = 1, *, consensus: str, seed: int = 1
    ) -> None:
        self.nodes = range(1, servers + 1)
        self._shards = shards
        self.history = CallHistory()
        super().__init__(Settings(str(path), log_bytes_max, (GID,), consensus=consensus, seed=seed))

    def run_checked(self, scenario: Callable[[KvLab], Coroutine[Any, Any, None]]) -> None:
        """Give the group all shards, run the scenario, and check that the history is linearizable."""

        async def joined(_: object) -> None:
            await self.join(GID)
            await scenario(self)

        self.run(joined)
        assert findings(self.history) == []
        assert (self.history.failed_count, self.history.unknown_count) == (0, 0), "a call failed or timed out"

    # ── faults ─────────────────────────────────────────────────────────────────────────────────────

    def server(self, node: int) -> str:
        """Return the host name of a server."""
        return self._name(GID, node)

    def partition(self, *sides: Iterable[str]) -> None:
        """Cut the links between hosts of different sides; restore all others."""
        self.heal()
        self._cluster.hub.partition(*sides)

    def cut(self, source: str, target: str) -> None:
        """Drop all messages from one host to another."""
        self._cluster.hub.cut(source, target)

    def heal(self) -> None:
        self._cluster.hub.heal()

    async def stop_servers(self) -> None:
        for node in self.nodes:
            await self.stop(GID, node)

    async def start_servers(self) -> None:
        for node in self.nodes:
            await self.start(GID, node)

    # ── clients ────────────────────────────────────────────────────────────────────────────────────

    def clerk_with_host(self) -> tuple[str, Clerk]:
        """Return a new Clerk and the name of its host."""
        name = self.new_client_name()
        return name, self.close_at_end(self._cluster.clerk(name))

    def random_for(self, actor: str) -> Random:
        return self._world.random_for(actor)

    def recorded(self, clerk: Clerk, verb: Verb, key: str, argument: str | None = None) -> Deferred[Any]:
        """Make one call (get, put, append or put_hash) and record it. Return the empty string for an absent key."""
        call = self.history.begin("scenario", verb, key, argument, self.clock.seconds())

        def succeeded(result: Any) -> Any:
            self.history.succeeded(call, result)
            return "" if verb == "get" and result is None else result

        def failed(failure: Any) -> Any:
            failure.trap(KVError)
            self.history.unknown(call)
            return failure

        if verb == "get":
            outcome: Deferred[Any] = clerk.get(key, None, timeout=TIMEOUT_SECONDS)
        else:
            calls = {"put": clerk.put, "append": clerk.append, "put_hash": clerk.put_hash}
            outcome = calls[verb](key, argument or "", timeout=TIMEOUT_SECONDS)
        return outcome.addCallbacks(succeeded, failed)

    # ── state ──────────────────────────────────────────────────────────────────────────────────────

    @property
    def traffic(self) -> Traffic:
        """Return the messages sent so far."""
        return self._cluster.hub.traffic

    def newest_term(self) -> int:
        """Return the highest term of any server."""
        replicas = [self._cluster.replica(self.server(node)) for node in self.nodes]
        return max(replica.soft_state.term for replica in replicas if replica is not None)

    def core_and_state_machine(self, node: int) -> tuple[Any, Any]:
        """Return both of a running server, without the wrappers that check the core."""
        name = self.server(node)
        core: Any = self._cluster.replica(name)
        while hasattr(core, "_core"):
            core = core._core
        return core, self._cluster.machine(name)

    def check_sizes(self) -> None:
        """Check the courses' limits: Raft state ≤ 8 × maxraftstate on every server; with −1 no snapshot.

        A log entry counts as one, with all commands of its batch.
        """
        limit = self.settings.log_bytes_max
        for node in self.nodes:
            if limit < 0:
                assert self.checkpoint_index(GID, node) == self.snapshot_bytes(GID, node) == 0
                assert PEER_ROWS not in self.traffic.attempts
            else:
                assert self.checkpoint_index(GID, node) > 0, "the log was never compacted"
                assert self.raft_state_bytes(GID, node) <= 8 * limit

    def _new_cluster(self, world: World, place: str, gids: Iterable[int]) -> Cluster:
        groups, cores = {GID: len(self.nodes)}, self._cores(gids)
        options = ClusterOptions(1, groups, self._shards, self.settings.log_bytes_max, consensus=cores)
        return Cluster(world, self.settings.path, options)

    def directory(self, gid: int, node: int) -> str:
        return str(Path(self.settings.path) / self._name(gid, node))


# ── the generic test ───────────────────────────────────────────────────────────────────────────────


@dataclass(frozen=True)
class Workload:
    """Arguments of the courses' ``GenericTest``.

    Attributes:
        log_bytes_max: ``maxraftstate``; -1: no snapshots.
        random_keys: the clients share keys in many shards; otherwise each has its own key, all in one shard.
        seconds: simulated duration of the calls in each iteration; 5 in the courses.
        calls_min: the test fails with fewer calls.
    """

    clients: int
    servers: int
    unreliable: bool = False
    crash: bool = False
    partitions: bool = False
    log_bytes_max: int = -1
    random_keys: bool = False
    seconds: float = 5.0
    calls_min: int = 1000


def generic(path: Path, consensus: str, workload: Workload) -> Traffic:
    """Run the courses' generic test: three iterations of clients that call during faults, each followed by a quiet
    time.

    Asserts:
        - every call succeeds;
        - own keys: each get returns the expected value, and in the end each key has every token once, in order;
        - after each iteration, the Raft state of every server is ≤ 8 × maxraftstate, and the log was compacted; with −1
          no server has written a snapshot;
        - the calls on each key in all iterations are linearizable; undecided is a failure;
        - there were at least ``calls_min`` calls, and crashes or partitions caused at least one election.

    Returns:
        the messages sent.
    """
    lab = KvLab(
        path, workload.servers, workload.log_bytes_max, SHARDS if workload.random_keys else 1, consensus=consensus
    )

    async def scenario(lab: KvLab) -> None:
        lab.set_unreliable(workload.unreliable)
        first = lab.newest_term()
        for iteration in range(ITERATIONS):
            await iterate(lab, workload, iteration)
            lab.check_sizes()
        assert lab.newest_term() > first or not (workload.crash or workload.partitions)

    lab.run_checked(scenario)
    assert len(lab.history) >= workload.calls_min
    return lab.traffic


async def iterate(lab: KvLab, workload: Workload, iteration: int) -> None:
    """Run one iteration of the generic test."""
    clients = [new_client(lab, workload, iteration, number) for number in range(workload.clients)]
    for client in clients:
        client.start()
    partitioner = Partitioner(lab, iteration) if workload.partitions else None
    await lab.sleep(workload.seconds)
    for client in clients:
        client.stop()
    if partitioner is not None:
        await partitioner.stop()
        lab.heal()
        await lab.sleep(1.0)
    if workload.crash:
        await lab.stop_servers()
        await lab.sleep(1.0)
        await lab.start_servers()
    while not all(client.idle for client in clients):
        await lab.sleep(0.01)
    assert [client.violations for client in clients] == [[] for _ in clients]
    reader = lab.clerk()
    for client in clients:
        value = await lab.recorded(reader, "get", client.key)
        if isinstance(client, SoleWriter):
            assert value == "".join(client.tokens), f"key {client.key} has other tokens than its owner wrote"


class Partitioner:
    """After one second, assigns each server randomly to one of two sides, again and again."""

    def __init__(self, lab: KvLab, iteration: int) -> None:
        self._lab = lab
        self._rng = lab.random_for(f"partitioner {iteration}")
        self._stopping = False
        self._task = ensureDeferred(self._run())

    async def stop(self) -> None:
        """Wait until the present partition has lasted for its planned time."""
        self._stopping = True
        await self._task

    async def _run(self) -> None:
        await self._lab.sleep(1.0)
        while not self._stopping:
            sides: tuple[list[str], list[str]] = ([], [])
            for node in self._lab.nodes:
                sides[self._rng.getrandbits(1)].append(self._lab.server(node))
            self._lab.partition(*sides)
            await self._lab.sleep(between(self._rng, 1.0, 1.2))


class LabClient(Client):
    """A client of the generic test, with its own Clerk.

    Args:
        number: number of the client; also its key.
    """

    def __init__(self, lab: KvLab, iteration: int, number: int) -> None:
        name = f"{iteration}/{number}"
        rng = lab.random_for(f"client {name}")
        super().__init__(name, lab.clerk(), lab.history, lab.clock, rng, (0.0, 0.0), TIMEOUT_SECONDS)
        self.key = str(number)

    def token(self) -> str:
        self._tokens += 1
        return f"x {self.name} {self._tokens} y"


class SoleWriter(LabClient):
    """Empties its key, then appends tokens and reads, and checks the result of each get.

    Attributes:
        tokens: appended and acknowledged, in order.
    """

    tokens: list[str]

    def choose(self) -> tuple[Verb, str, str | None]:
        if not hasattr(self, "tokens"):
            return "put", self.key, ""
        if self._random.random() < 0.5:
            return "append", self.key, self.token()
        return "get", self.key, None

    def succeeded(self, call: RecordedCall) -> None:
        if call.verb == "put":
            self.tokens = []
        elif call.verb == "append":
            self.tokens.append(str(call.argument))
        elif call.result != "".join(self.tokens):
            self.violations.append(f"{self.name} read {call.result!r}, not {self.tokens}")


class RandomClient(LabClient):
    """Makes random calls on shared keys; only the history can be checked."""

    def __init__(self, lab: KvLab, iteration: int, number: int, keys: Sequence[str]) -> None:
        super().__init__(lab, iteration, number)
        self._keys = keys

    def choose(self) -> tuple[Verb, str, str | None]:
        key, verb = one_of(self._random, self._keys), weighted(self._random, LAB_MIX)
        return verb, key, None if verb == "get" else self.token()


def new_client(lab: KvLab, workload: Workload, iteration: int, number: int) -> LabClient:
    """Return a client for this workload."""
    if workload.random_keys:
        return RandomClient(lab, iteration, number, [str(other) for other in range(workload.clients)])
    return SoleWriter(lab, iteration, number)
