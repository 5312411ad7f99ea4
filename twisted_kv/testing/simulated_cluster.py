"""A complete cluster in virtual time, with fault injection, for testing applications that use Deferreds."""

import re
import shutil
import tempfile
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, Final, Self

import msgspec
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.client.settings import ClientSettings
from twisted_kv.common.constants import SHARDS_DEFAULT, SHARDS_MAX
from twisted_kv.simulation.cluster.cluster import CONTROLLERS, Cluster, ClusterOptions
from twisted_kv.simulation.cluster.member_factory import CORE_KINDS
from twisted_kv.simulation.cluster.recorded_client import Misused, RecordedHistory, SimulatedClerk
from twisted_kv.simulation.world.links import RELIABLE
from twisted_kv.simulation.world.world import Host, World
from twisted_kv.testing.real_store import memory_directory

Work = Callable[[], Any] | Coroutine[Any, Any, Any] | Deferred[Any]

RUN_SECONDS: Final = 600.0
FIRST_GID: Final = 100
SETTLE_SECONDS: Final = 60.0
SECONDS_MAX: Final = 1e9
ASYNCIO_ERRORS: Final = re.compile("no (running|current) event loop|await wasn't used with future|inside a task")
"""Matches the errors that asyncio raises when it is used outside its event loop."""


class Stuck(AssertionError):
    """The work did not finish within its timeout in virtual time."""


class StoreBroken(AssertionError):
    """A server violated one of its invariants. This is a bug in twisted-kv; please report it with the seed."""


class SimulatedCluster:
    """A complete cluster of controllers and groups that runs in one process, in virtual time.

    It is a single-use context manager.

    Args:
        seed: the random seed. The same seed and the same test produce the same run.
        groups: the number of groups. Their gids are 100, 101, and so on.
        members: the number of servers per group.
        controllers: the number of controllers.
        shards: the number of shards in the cluster.
        consensus: "raft" or "paxos" for all groups and the controllers, or a dict that maps gids to algorithms, with 0
            for the controllers. Groups that are not in the dict use Raft.

    Attributes:
        history: all calls made by this cluster's Clerks, with their results.
        clock: the virtual clock (an IReactorTime), for code that needs a reactor in order to wait.
    """

    def __init__(
        self,
        seed: int = 1,
        groups: int = 2,
        members: int = 3,
        controllers: int = 3,
        shards: int = SHARDS_DEFAULT,
        consensus: str | Mapping[int, str] = "raft",
    ) -> None:
        if groups < 1 or members < 1 or controllers < 1:
            raise Misused("a cluster needs at least one group, one member per group and one controller")
        if not 1 <= shards <= SHARDS_MAX:
            raise Misused(f"a cluster has 1 to {SHARDS_MAX} shards")
        self.seed = seed
        self._shape = (groups, members, controllers, shards)
        gids = (CONTROLLERS, *range(FIRST_GID, FIRST_GID + groups))
        self._consensus = dict.fromkeys(gids, consensus) if isinstance(consensus, str) else dict(consensus)
        if not set(self._consensus) <= set(gids) or not set(self._consensus.values()) <= set(CORE_KINDS):
            raise Misused(
                f"consensus is {' or '.join(CORE_KINDS)}, for all or by gid; there are {', '.join(map(str, gids))}"
            )
        self._options = ClusterOptions()
        self._cluster: Cluster | None = None
        self._path = ""
        self._closed = self._running = False
        self._clerks = 0
        self._clerk_hosts: dict[str | None, Host] = {}
        self._started: list[Deferred[Any]] = []

    def __enter__(self) -> Self:
        if self._closed or self._cluster is not None:
            raise Misused("this cluster was already used: create another one")
        groups, members, controllers, shards = self._shape
        self._path = tempfile.mkdtemp(prefix="twisted-kv-", dir=memory_directory())
        self._world = World(self.seed)
        self.clock: IReactorTime = self._world.host("test").clock
        self.history = RecordedHistory(self.clock)
        sizes = {FIRST_GID + number: members for number in range(groups)}
        options = self._options._replace(
            controllers=controllers, groups=sizes, shards=shards, consensus=self._consensus
        )
        self._cluster = Cluster(self._world, self._path, options)
        try:
            administrator = self.controller_clerk("testing/joins")
            self.run(administrator.join(self.endpoints, timeout=SETTLE_SECONDS))
            self.settle()
        except BaseException:
            self._close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        wrong = [
            *self._open_cluster.checker.violations,
            *[failure.getTraceback() for failure in self._open_cluster.hub.handler_errors],
        ]
        unhandled: list[Failure] = []
        for work in self._started:
            work.addErrback(unhandled.append)
        failed = list(unhandled)  # the errors so far: closing the cluster below makes more
        self._close()
        if wrong and error is None:
            raise StoreBroken(f"seed {self.seed}: " + "; ".join(map(str, wrong)))
        if error is None:
            for failure in failed:
                if not isinstance(failure.value, CancelledError):
                    failure.raiseException()

    # ── clients and time ───────────────────────────────────────────────────────────────────────────

    def clerk(self, name: str = "") -> SimulatedClerk:
        """Return a new Clerk on its own simulated host. Its calls are recorded in ``history``.

        Args:
            name: the host's name, for use with ``partition``. Defaults to "clerk-1", "clerk-2", and so on.
        """
        return self._make_clerk(name, self._options.knobs.client)

    def _make_clerk(self, name: str, settings: ClientSettings) -> SimulatedClerk:
        cluster, name = self._open_cluster, self._reserve_name(name)
        host, random = self._world.host(name), self._world.random_for(f"{name}/clerk")
        endpoints, self._clerk_hosts[name] = cluster.endpoints(CONTROLLERS), host
        return SimulatedClerk(name, self.history, endpoints, host.clock, random, cluster.hub.at(host), settings)

    def controller_clerk(self, name: str = "") -> ControllerClerk:
        """Return a new ControllerClerk on its own simulated host."""
        return self._open_cluster.controller_clerk(self._reserve_name(name))

    def start(self, work: Work) -> Deferred[Any]:
        """Start work in the background and return immediately. The work proceeds whenever virtual time advances.

        Args:
            work: a coroutine, a Deferred, or a function that returns either of these or a plain result.
        Returns:
            a Deferred for the result. Pass it to ``run`` to wait for it. If the work fails and the error is not
                handled, it is raised when the cluster's ``with`` block exits.
        """
        self._open_cluster  # noqa: B018
        outer, self._running = self._running, True
        try:
            if callable(work):
                work = work()
            if not isinstance(work, Deferred):
                work = ensureDeferred(work if isinstance(work, Coroutine) else _done(work))
                work.addErrback(_explain_asyncio)
        finally:
            self._running = outer
        self._started.append(work)
        return work

    def run(self, work: Work, timeout: float = RUN_SECONDS) -> Any:
        """Advance virtual time until the work is done, and return its result or raise its error.

        Args:
            work: the work to run, as for ``start``.
            timeout: the timeout in virtual seconds.
        Raises:
            Stuck: the work did not finish in time.
            Misused: the method was called from code that is itself running in the simulation.
        """
        self._refuse_inside_run("run()", "await it")
        deferred, outcome = self.start(work), list[Any]()
        deferred.addBoth(outcome.append)
        if not self._pass_until(lambda: bool(outcome), timeout):
            waiting = "".join([f"\n  in progress: {call}" for call in self.history.open])
            deferred.addErrback(lambda failure: None)
            deferred.cancel()
            raise Stuck(
                f"not done after {timeout} virtual seconds (seed {self.seed}); code that waits for a real reactor, "
                f"socket or thread never finishes here{waiting}"
            )
        [result] = outcome
        if isinstance(result, Failure):
            result.raiseException()
        return result

    def pass_time(self, seconds: float) -> None:
        """Advance virtual time by ``seconds``."""
        if not 0 <= seconds < SECONDS_MAX:
            raise Misused(f"{seconds} seconds cannot pass; use 0 or more, below {SECONDS_MAX:g}")
        self._refuse_inside_run("pass_time()", "await sleep() instead")
        self._pass_until(lambda: False, seconds)

    def sleep(self, seconds: float) -> Deferred[None]:
        """Return a Deferred that fires after ``seconds`` of virtual time."""
        self._open_cluster  # noqa: B018
        return deferLater(self.clock, seconds)

    def settle(self, timeout: float = SETTLE_SECONDS) -> None:
        """Advance virtual time until every group has a leader, no shard is moving, and no key is locked.

        Raises:
            Stuck: the cluster did not settle within ``timeout`` virtual seconds. The message says what is still
                pending.
        """
        self._refuse_inside_run("settle()", "await sleep() instead")
        if self.dead:
            raise Misused(f"the cluster cannot settle while {', '.join(self.dead)} is dead: call restart or heal first")
        if not self._pass_until(lambda: not self._open_cluster.unfinished_work(), timeout):
            raise Stuck(f"{self._open_cluster.unfinished_work()} after {timeout} virtual seconds (seed {self.seed})")

    @property
    def now(self) -> float:
        """The number of virtual seconds since the cluster was created."""
        return self.clock.seconds()

    # ── servers and faults ─────────────────────────────────────────────────────────────────────────

    @property
    def groups(self) -> Mapping[int, Sequence[str]]:
        """A mapping from each gid to the names of the group's servers."""
        return {gid: names for gid, names in self._open_cluster.groups.items() if gid != CONTROLLERS}

    @property
    def controllers(self) -> Sequence[str]:
        """The names of the controllers."""
        return self._open_cluster.groups[CONTROLLERS]

    @property
    def servers(self) -> Sequence[str]:
        """The names of all servers, controllers first."""
        return [*self.controllers, *[name for names in self.groups.values() for name in names]]

    @property
    def endpoints(self) -> Mapping[int, Sequence[str]]:
        """A mapping from each gid to the group's endpoints, as accepted by ``ControllerClerk.join``."""
        return {gid: self._open_cluster.endpoints(gid) for gid in self.groups}

    @property
    def dead(self) -> Sequence[str]:
        """The names of the servers that are not running."""
        return self._open_cluster.dead

    def leader(self, gid: int) -> str | None:
        """Return the name of the group's leader, or None if its members do not know of one."""
        if gid not in self.groups:
            raise Misused(f"there is no group {gid}; there are {sorted(self.groups)}")
        return self._open_cluster.leader(gid)

    def kill(self, *names: str | None) -> None:
        """Kill servers as if by SIGKILL. Anything that is not on disk is lost.

        Passing a Clerk's name kills its host: its calls never return, and its locks and jobs are released when their
        leases expire. Passing None, which ``leader`` can return, raises Misused.
        """
        servers = [name for name in names if name not in self._clerk_hosts]
        for host in [self._clerk_hosts.pop(name) for name in names if name in self._clerk_hosts]:
            self._open_cluster.hub.process_died(host, silent=False)
            host.clock.stop()
        for name in self._check_servers(servers) if servers or not names else ():
            if name in self.dead:
                raise Misused(f"{name} is already dead")
            self._open_cluster.kill(name)

    def restart(self, *names: str) -> None:
        """Restart dead servers from the data on their disks."""
        for name in self._check_servers(names):
            if name not in self.dead:
                raise Misused(f"{name} is running")
            self._open_cluster.restart(name)

    def pause(self, *names: str) -> None:
        """Pause servers as if by SIGSTOP."""
        for name in self._check_servers(names):
            if name in self.dead or self._open_cluster.is_paused(name):
                raise Misused(f"{name} is not running")
            self._open_cluster.pause(name)

    def resume(self, *names: str) -> None:
        """Resume paused servers as if by SIGCONT."""
        for name in self._check_servers(names):
            if name in self.dead or not self._open_cluster.is_paused(name):
                raise Misused(f"{name} is not paused")
            self._open_cluster.resume(name)

    def partition(self, *sides: Iterable[str | None]) -> None:
        """Cut all links between the given sides. Servers and Clerks that are not listed keep all their links.

        Args:
            sides: two or more lists of server and Clerk names.
        """
        named: list[list[Any]] = [[side] if isinstance(side, str) else list(side) for side in sides]
        if len(named) < 2:
            raise Misused("a partition needs at least two sides")
        names = [name for side in named for name in side]
        if not all(isinstance(name, str) for name in names):
            raise Misused("a side is a list of names; for a Clerk use clerk.name")
        unknown = set(names) - {*self.servers, *self.history.clerks}
        if unknown:
            raise Misused(f"no server or Clerk is called {', '.join(sorted(unknown))}")
        if twice := sorted({name for name in names if names.count(name) > 1}):
            raise Misused(f"{', '.join(twice)} listed twice; `servers` contains the controllers")
        self._open_cluster.hub.partition(*named)

    def network(self, loss: float = 0.0, duplicates: float = 0.0, delay: tuple[float, float] = (0.001, 0.005)) -> None:
        """Set the network faults for every link, replacing any earlier settings.

        Args:
            loss, duplicates: the probabilities that a message is lost or duplicated. Each must be less than 1.
            delay: the (minimum, maximum) delay in each direction, in seconds.
        """
        if not (0 <= loss < 1 and 0 <= duplicates < 1 and 0 <= delay[0] <= delay[1]):
            raise Misused("loss and duplicates must be 0 or more and below 1, delay (least, most) seconds")
        self._open_cluster.hub.conditions = msgspec.structs.replace(
            RELIABLE,
            request_seconds=delay,
            reply_seconds=delay,
            request_loss=loss,
            reply_loss=loss,
            duplicate=duplicates,
        )

    def heal(self) -> None:
        """Clear all faults, resume paused servers and restart dead ones. ``settle`` waits until they are ready."""
        cluster = self._open_cluster
        cluster.hub.heal()
        cluster.hub.conditions = RELIABLE
        for name in cluster.alive:
            if cluster.is_paused(name):
                cluster.resume(name)
        for name in list(cluster.dead):
            if name in cluster.dead:
                cluster.restart(name)

    # ── private ────────────────────────────────────────────────────────────────────────────────────

    @property
    def _open_cluster(self) -> Cluster:
        if self._cluster is None:
            state = "is closed" if self._closed else "is not open yet"
            raise Misused(f"this cluster {state}: use it as `with SimulatedCluster() as cluster:`")
        return self._cluster

    def _pass_until(self, done: Callable[[], bool], seconds: float) -> bool:
        self._running = True
        try:
            return self._world.run_until(done, seconds)
        finally:
            self._running = False

    def _refuse_inside_run(self, what: str, instead: str) -> None:
        self._open_cluster  # noqa: B018
        if self._running:
            raise Misused(f"{what} cannot be called from code that runs in the simulation: {instead}")

    def _reserve_name(self, name: str) -> str:
        self._open_cluster  # noqa: B018
        if not name:
            self._clerks += 1
            name = f"clerk-{self._clerks}"
        if name in self.history.clerks or name in self._open_cluster.alive or name in self._open_cluster.dead:
            raise Misused(f"the name {name} is already in use")
        self.history.clerks.append(name)
        return name

    def _check_servers(self, names: Sequence[str | None]) -> Sequence[str]:
        unknown = [str(name) for name in names if name not in self.servers]
        if unknown or not names:
            raise Misused(f"no server {', '.join(unknown) or 'is named'}; there are {', '.join(self.servers)}")
        return [name for name in names if name is not None]

    def _close(self) -> None:
        cluster, self._cluster, self._closed = self._cluster, None, True
        if cluster is not None:
            for name in list(cluster.alive):
                cluster.kill(name)
        shutil.rmtree(self._path, ignore_errors=True)


async def _done(result: Any) -> Any:
    return result


def _explain_asyncio(failure: Failure) -> Failure:
    """Raise a helpful error if the failure was caused by asyncio code running in the simulation."""
    if isinstance(failure.value, RuntimeError) and ASYNCIO_ERRORS.search(str(failure.value)):
        raise Misused(
            f"{failure.value}: the simulation runs Deferreds, not asyncio (its sleep, gather or timeout, or a Clerk of "
            "twisted_kv.asyncio); test such code with RealStore"
        ) from failure.value
    return failure
