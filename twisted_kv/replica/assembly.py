"""Assembles a member of a group or of the controllers from its parts, for real and for simulated servers."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from twisted.python.failure import Failure

from twisted_kv.common.constants import SHARDS_DEFAULT, VALUE_BYTES_DEFAULT
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import Handler, LeaderCall
from twisted_kv.replica.handlers.backup_pauses import BackupPauses, PauseHandlers
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.batch_handlers import BatchHandlers
from twisted_kv.replica.handlers.controller_handlers import ControllerHandlers
from twisted_kv.replica.handlers.follower_reads import FollowerReads
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.replica.handlers.hash_handlers import HashHandlers
from twisted_kv.replica.handlers.history_limits import DEFAULT_LIMITS, HistoryLimits
from twisted_kv.replica.handlers.intents import Intents
from twisted_kv.replica.handlers.journal_handlers import JournalHandlers
from twisted_kv.replica.handlers.load_handlers import LoadHandlers
from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.move_commits import commit_move
from twisted_kv.replica.handlers.rate_limits import RateLimits
from twisted_kv.replica.handlers.transaction_handlers import TransactionHandlers
from twisted_kv.replica.handlers.turns import TurnHandlers
from twisted_kv.replica.handlers.wait_handlers import WaitHandlers
from twisted_kv.replica.handlers.watch_handlers import WatchHandlers
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member import Member, Service
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.lost_servers import lost_endpoints
from twisted_kv.replica.quota_ledger import QuotaLedger
from twisted_kv.replica.request_meter import RequestMeter
from twisted_kv.replica.tasks.batch_coordinator import BatchCoordinator
from twisted_kv.replica.tasks.consistency_check import ConsistencyCheck
from twisted_kv.replica.tasks.coordinator import Coordinator
from twisted_kv.replica.tasks.group_tasks import GroupTasks, fetch_newest_configuration
from twisted_kv.replica.tasks.known_controllers import KnownControllers
from twisted_kv.replica.tasks.reconciler import Tasks
from twisted_kv.replica.tasks.step_sender import StepSender
from twisted_kv.replica.tasks.stepwise_coordinator import StepwiseCoordinator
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
        shards, value_bytes_max: the cluster's settings, used if this member creates the cluster.
    Raises:
        StartRefused: the directory does not match the parts.
    """
    lost = lost_endpoints(parts, parts.peers)  # the peers still come from the options

    def make_service(context: HandlerContext) -> Service:
        handlers = ControllerHandlers(context, parts.peers, parts.network, wall_clock, lost).handlers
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
        machine: the state machine in ``parts``, without the simulator's wrapper.
        controllers: the endpoints that were given to this server.
        make_leader_call: takes the optional arguments of client/routing/leader_pool.
        compare_seconds: approximate time between two comparisons of the members' data.
    Raises:
        StartRefused: the directory does not match the parts.
    """

    assert machine.shard_table.settings is parts.settings.machine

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
        contention = parts.settings.contention
        ages = LockAges(machine.cross_shard, contention.queue)
        pauses = BackupPauses(context.long_polls)
        intents = Intents(parts.clock.seconds, contention.batches.intent_seconds + parts.extra_seconds)
        queue = LockQueue(
            machine.cross_shard,
            ages,
            intents,
            context.long_polls,
            context.is_leader,
            pauses.is_paused,
            contention.queue,
        )
        pause_handlers = PauseHandlers(context, machine, pauses, queue, ages)
        reads = FollowerReads(context, parts.peers, parts.network)
        keys = GroupHandlers(context, machine, asked_at, reads, queue, parts.memory.group_bytes, commit)
        batch_handlers = BatchHandlers(context, machine, queue)
        transactions = TransactionHandlers(context, machine, queue, batch_handlers)
        ask = make_leader_call(extra_seconds=parts.extra_seconds)
        fetch_newest = partial(fetch_newest_configuration, ask_controllers, parts.gid, machine)
        sender = StepSender(parts, machine, transactions.execute, ask, fetch_newest)
        batches = keys.batches = BatchCoordinator(context, machine, sender, queue, parts.random, meter.on_voted)
        batch_handlers.is_running = batches.is_running
        stepwise = StepwiseCoordinator(parts, machine, sender, keys.long_work, meter.on_voted)
        coordinator = Coordinator(context, machine, sender, ages, batches, stepwise)
        turns = TurnHandlers(context, machine, queue, ages)
        waits = WaitHandlers(context, machine, keys, queue, turns, coordinator.subscribe)
        hashes = HashHandlers(context, machine)
        watches = WatchHandlers(context, machine, history_limits)
        ledger = QuotaLedger(machine, parts.random, parts.settings)
        load = LoadHandlers(context, machine, parts.memory, ledger)
        check = ConsistencyCheck(
            context, parts, machine, hashes, compare_seconds, lambda failure: member.on_failed(failure)
        )
        journals = JournalHandlers(context, machine, parts.memory.group_bytes)
        handlers: dict[str, Handler] = {}
        for each in (keys, reads, transactions, waits, watches, load, pause_handlers, journals, hashes, check):
            handlers |= each.handlers
        handlers |= RateLimits(context, machine).wrap(handlers)

        def make_tasks(replica: Replica) -> GroupTasks:
            context.long_polls.observe(coordinator.poke)
            return GroupTasks(parts, replica, machine, ask, asked_at, check, stop, pauses, coordinator, ledger)

        return Service(handlers, make_tasks)

    member: Member = Member(parts, make_service, failed, meter)
    return member


class ControllerTasks(Tasks):
    """The background task of the controllers' leader, which creates the cluster if it does not exist yet."""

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
        """Choose a random ID for the new cluster, and log the command that creates it."""
        cluster = f"{self._random.getrandbits(128):032x}"
        await self._replica.submit(
            CONTROLLER_COMMANDS.encode(CreateCluster(cluster, self._shards, self._value_bytes_max))
        )
