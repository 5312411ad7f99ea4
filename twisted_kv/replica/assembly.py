"""Assembles a member of a group or of the controllers from its parts, for real and for simulated servers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from twisted.python.failure import Failure

from twisted_kv.constants import SHARDS_DEFAULT, VALUE_BYTES_DEFAULT
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import Handler, LeaderCall
from twisted_kv.replica.handlers.backup_pauses import BackupPauses
from twisted_kv.replica.handlers.controller_handlers import ControllerHandlers
from twisted_kv.replica.handlers.follower_reads import FollowerReads
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.replica.handlers.hash_handlers import HashHandlers
from twisted_kv.replica.handlers.history_limits import DEFAULT_LIMITS, HistoryLimits
from twisted_kv.replica.handlers.load_handlers import LoadHandlers
from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.transaction_handlers import TransactionHandlers
from twisted_kv.replica.handlers.turns import Turns
from twisted_kv.replica.handlers.watch_handlers import WatchHandlers
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member import Member
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.tasks.consistency_check import ConsistencyCheck
from twisted_kv.replica.tasks.controller_tasks import ControllerTasks
from twisted_kv.replica.tasks.group_tasks import GroupTasks
from twisted_kv.replica.tasks.known_controllers import KnownControllers
from twisted_kv.state_machine.group.shard_group import GroupMachine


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

    def make_handlers(replica: Callable[[], Replica | None], long_polls: LongPolls) -> Mapping[str, Handler]:
        return ControllerHandlers(
            parts.node, replica, parts.peers, parts.network, long_polls, wall_clock, parts.stats, lambda: member.cluster
        ).handlers

    def make_tasks(replica: Replica) -> ControllerTasks:
        return ControllerTasks(replica, parts.random, shards, value_bytes_max)

    member: Member = Member(parts, make_handlers, make_tasks, failed)
    return member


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
    parts = replace(parts, ask_controllers=partial(call_controllers, KnownControllers(machine, controllers)))
    check = ConsistencyCheck(parts, machine, compare_seconds, lambda failure: member.on_failed(failure))
    asked_at: dict[int, float] = {}
    ages = LockAges(machine.spanning)
    pauses: BackupPauses
    transactions: TransactionHandlers

    def is_leader() -> bool:
        return member.replica is not None and member.replica.is_leader

    def make_handlers(replica: Callable[[], Replica | None], long_polls: LongPolls) -> Mapping[str, Handler]:
        nonlocal pauses, transactions
        node, gid, clock, stats = parts.node, parts.gid, parts.clock, parts.stats
        reads = FollowerReads(node, gid, replica, parts.peers, parts.network, clock, stats)
        pauses = BackupPauses(node, gid, replica, machine, long_polls, ages, lambda: queue.is_locking(), stats)
        queue: LockQueue = LockQueue(machine.spanning, ages, long_polls, is_leader, pauses.is_paused)
        turns = Turns(queue, ages, long_polls, is_leader)
        keys = GroupHandlers(
            node, gid, replica, machine, clock, asked_at, stats, reads, turns, parts.memory.group_bytes
        )
        transactions = TransactionHandlers(node, replica, machine, keys, queue, ages, turns, long_polls, stats)
        hashes = HashHandlers(node, gid, replica, machine, clock, long_polls, stats)
        watches = WatchHandlers(node, replica, machine, clock, long_polls, stats, history_limits)
        handlers = {**keys.handlers, **reads.handlers, **transactions.handlers, **watches.handlers}
        load = LoadHandlers(node, gid, replica, machine, stats, parts.memory)
        return {**handlers, **load.handlers, **pauses.handlers, **hashes.handlers, **check.handlers(hashes)}

    def make_tasks(replica: Replica) -> GroupTasks:
        ask = make_leader_call(extra_seconds=parts.extra_seconds)
        tasks = GroupTasks(parts, replica, machine, ask, asked_at, check, stop, transactions.take_steps, pauses, ages)
        member.long_polls.observe(tasks.coordinator.poke)
        return tasks

    member: Member = Member(parts, make_handlers, make_tasks, failed)
    return member
