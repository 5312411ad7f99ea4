"""Connects the request handlers and background tasks of one member of a group, for real and for simulated servers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial

from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import Handler, INetwork, LeaderCall
from twisted_kv.replica.handlers.follower_reads import FollowerReads
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.replica.handlers.hash_handlers import HashHandlers
from twisted_kv.replica.handlers.history_limits import DEFAULT_LIMITS, HistoryLimits
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.watch_handlers import WatchHandlers
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import AskControllers
from twisted_kv.replica.stats import Stats
from twisted_kv.replica.tasks.consistency_check import ConsistencyCheck
from twisted_kv.replica.tasks.group_tasks import GroupTasks
from twisted_kv.replica.tasks.known_controllers import KnownControllers
from twisted_kv.state_machine.group.shard_group import GroupMachine


@dataclass(frozen=True)
class GroupAssembly:
    """What the handlers and tasks of a member share. Fields as in ``MemberParts``, and

    Attributes:
        controllers: endpoints given to this server.
        make_leader_call: takes the last two arguments of client/routing/leader_pool, or none.
        failed: called if the server must stop: all controllers belong to another cluster, or the group was recovered
            without it.
    """

    gid: int
    node: int
    peers: Mapping[int, str]
    controllers: Sequence[str]
    machine: GroupMachine
    network: INetwork
    clock: IReactorTime
    make_leader_call: Callable[..., LeaderCall]
    stats: Stats
    consistency_check: ConsistencyCheck
    failed: Callable[[Failure], None]
    history_limits: HistoryLimits = DEFAULT_LIMITS
    _asked_at: dict[int, float] = field(default_factory=dict)

    @cached_property
    def ask_controllers(self) -> AskControllers:
        """Sends a request to the leading controller."""
        leaders = self.make_leader_call(lambda: self.machine.cluster, self._on_other_cluster)
        return partial(leaders, KnownControllers(self.machine, self.controllers))

    def make_handlers(self, replica: Callable[[], Replica | None], long_polls: LongPolls) -> Mapping[str, Handler]:
        """Return verb → request handler."""
        node, gid, machine, clock, stats = self.node, self.gid, self.machine, self.clock, self.stats
        reads = FollowerReads(node, gid, replica, self.peers, self.network, clock, stats)
        own = GroupHandlers(node, gid, replica, machine, clock, self._asked_at, stats, reads).handlers
        hashes = HashHandlers(node, gid, replica, machine, clock, long_polls, stats)
        watches = WatchHandlers(node, replica, machine, clock, long_polls, stats, self.history_limits).handlers
        return {**own, **reads.handlers, **hashes.handlers, **self.consistency_check.handlers(hashes), **watches}

    def make_tasks(self, replica: Replica) -> GroupTasks:
        """Return the tasks of a running replica."""
        calls = self.ask_controllers, self.make_leader_call()
        return GroupTasks(self.gid, replica, *calls, self.clock, self.machine, self._asked_at, self._stop, self.stats)

    def _on_other_cluster(self, cluster: str) -> None:
        wrong = f"each controller belongs to cluster {cluster}, this group to another one"
        advice = "correct --controller, or start the controllers with their own directories, then this server"
        self._stop(StartRefused(f"{wrong}: {advice}"))

    def _stop(self, refusal: StartRefused) -> None:
        self.failed(Failure(refusal))
