"""Assembles a member of a group or of the controllers from its parts, for real and for simulated servers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from twisted.python.failure import Failure

from twisted_kv.constants import SHARDS_DEFAULT, VALUE_BYTES_DEFAULT
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import Handler, LeaderCall
from twisted_kv.replica.handlers.backup_pauses import BackupPauses
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.controller_handlers import ControllerHandlers
from twisted_kv.replica.handlers.follower_reads import FollowerReads
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.replica.handlers.hash_handlers import HashHandlers
from twisted_kv.replica.handlers.history_limits import DEFAULT_LIMITS, HistoryLimits
from twisted_kv.replica.handlers.load_handlers import LoadHandlers
from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.move_commits import commit_move
from twisted_kv.replica.handlers.reservations import Reservations
from twisted_kv.replica.handlers.transaction_handlers import TransactionHandlers
from twisted_kv.replica.handlers.turns import Turns
from twisted_kv.replica.handlers.watch_handlers import WatchHandlers
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member import Member, Service
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.request_meter import RequestMeter
from twisted_kv.replica.tasks.consistency_check import ConsistencyCheck
from twisted_kv.replica.tasks.group_tasks import GroupTasks
from twisted_kv.replica.tasks.known_controllers import KnownControllers
from twisted_kv.replica.tasks.reconciler import Tasks
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, CreateCluster
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import InitCluster


def assemble_controller(
    parts: MemberParts,
    failed: Callable[[Failure], None],
    wall_clock: Callable[[], float],
    shards: int = SHARDS_DEFAULT,
    value_bytes_max: int = VALUE_BYTES_DEFAULT,
) -> Member:
    """Return a member of the controllers.

    Args:
        failed: called when the member has stopped after an error.
        wall_clock: returns the time for the audit log.
        shards, value_bytes_max: of the cluster, if this member creates it.
    Raises:
        StartRefused: the directory does not match the parts.
    """

    def make_service(context: HandlerContext) -> Service:
        handlers = ControllerHandlers(context, parts.peers, parts.network, wall_clock).handlers
        return Service(handlers, lambda replica: ControllerTasks(replica, parts.random, shards, value_bytes_max))

    return Member(parts, make_service, failed)


def assemble_group(
    parts: MemberParts,
    failed: Callable[[Failure], None],
    machine: GroupMachine,
    controllers: Sequence[str],
    make_leader_call: Callable[..., LeaderCall],
    compare_seconds: float,
    history_limits: HistoryLimits = DEFAULT_LIMITS,
) -> Member:
    """Return a member of a replica group.

    Args:
        failed: called when the server must stop, for example because all controllers belong to another cluster.
        machine: the state machine of ``parts``, without the wrapper of a simulation.
        controllers: the endpoints that were given to this server.
        make_leader_call: takes the optional arguments of client/routing/leader_pool.
        compare_seconds: approximate time between two comparisons of the members' data.
    Raises:
        StartRefused: the directory does not match the parts.
    """

    def stop(refusal: StartRefused) -> None:
        failed(Failure(refusal))

    def on_other_cluster(cluster: str) -> None:
        wrong = f"each controller belongs to cluster {cluster}, this group to another one"
        advice = "correct --controller, or start the controllers with their own directories, then this server"
        stop(StartRefused(f"{wrong}: {advice}"))

    call_controllers = make_leader_call(lambda: machine.cluster, on_other_cluster)
    ask_controllers = partial(call_controllers, KnownControllers(machine, controllers))
    parts = replace(parts, ask_controllers=ask_controllers)
    commit = partial(commit_move, parts.gid, machine, ask_controllers)
    meter = RequestMeter(parts.clock, parts.gid, machine, parts.stats)

    def make_service(context: HandlerContext) -> Service:
        asked_at: dict[int, float] = {}
        ages = LockAges(machine.cross_shard)
        pauses = BackupPauses(context, machine, ages)
        turns = Turns(pauses.queue, ages, context.long_polls, context.is_leader)
        reads = FollowerReads(context, parts.peers, parts.network)
        keys = GroupHandlers(context, machine, asked_at, reads, turns, parts.memory.group_bytes, commit)
        transactions = TransactionHandlers(context, machine, keys, pauses.queue, ages, turns)
        hashes = HashHandlers(context, machine)
        watches = WatchHandlers(context, machine, history_limits)
        load = LoadHandlers(context, machine, parts.memory)
        check = ConsistencyCheck(
            context, parts, machine, hashes, compare_seconds, lambda failure: member.on_failed(failure)
        )
        handlers: dict[str, Handler] = {}
        for each in (keys, reads, transactions, watches, load, pauses, hashes, check):
            handlers |= each.handlers

        def make_tasks(replica: Replica) -> GroupTasks:
            tasks = GroupTasks(
                parts,
                replica,
                machine,
                ask=make_leader_call(extra_seconds=parts.extra_seconds),
                asked_at=asked_at,
                consistency_check=check,
                on_failed=stop,
                take_steps=transactions.take_steps,
                pauses=pauses,
                ages=ages,
                long_work=keys.long_work,
                reservations=Reservations(pauses.queue, turns, keys),
            )
            transactions.subscribe = tasks.coordinator.subscribe
            context.long_polls.observe(tasks.coordinator.poke)
            tasks.coordinator.on_voted = meter.on_voted
            return tasks

        return Service(handlers, make_tasks)

    member: Member = Member(parts, make_service, failed, meter)
    return member


class ControllerTasks(Tasks):
    """The only task of a controller: create the cluster."""

    def __init__(
        self, replica: Replica, random: Random, shards: int = SHARDS_DEFAULT, value_bytes_max: int = VALUE_BYTES_DEFAULT
    ) -> None:
        self._replica = replica
        self._random = random
        self._shards = shards
        self._value_bytes_max = value_bytes_max

    @property
    def work(self) -> Mapping[type, Callable[[Any], Any]]:
        return {InitCluster: self.create_cluster}

    async def create_cluster(self, _: InitCluster) -> None:
        """Choose the id of the new cluster."""
        cluster = f"{self._random.getrandbits(128):032x}"
        await self._replica.submit(
            CONTROLLER_COMMANDS.encode(CreateCluster(cluster, self._shards, self._value_bytes_max))
        )
