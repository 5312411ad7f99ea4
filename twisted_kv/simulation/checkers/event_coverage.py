"""Counts a cluster's rare events (simulation/world/rare_events.py) at points where they have certainly happened.

This module observes the calls through the wrappers in nemesis/observed_member.py and the state of the cores, without
changing anything. Events of a group are counted at the first replica that applies an entry.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from twisted_kv.simulation.checkers.checkers import LogPosition
from twisted_kv.simulation.checkers.independent_rules import is_refused_as_full, may_execute
from twisted_kv.simulation.world.disk import method_name
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.batch_commands import CommitBatch, ExchangeBatch, fence_id
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdoptUsers,
    Configure,
    Done,
    ErrorOutcome,
    Expired,
    SetFull,
    SetMembers,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.commit_commands import (
    ABORTED,
    CommitStep,
    CommitSteps,
    Decide,
    LockPart,
    TransactionId,
)
from twisted_kv.state_machine.configuration import Configuration, shard_of
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, AdminCommand, Configured, EndEpoch
from twisted_kv.state_machine.group.batches import Committed
from twisted_kv.state_machine.members import parse_membership
from twisted_kv.state_machine.move_commands import Drop, Install, PullAnswer, PullRows
from twisted_kv.state_machine.runs import decode_run
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.peer_messages import ROWS_ANSWER


class Coverage:
    """Observes a whole cluster, across all restarts, and counts its rare events.

    Groups have the same gids as in the cluster, and gid 0 stands for the controllers.

    Attributes:
        on_crash_point: called with the name of a crash point (nemesis/crash_points.py) and of the member that has
            reached it.
    """

    def __init__(self, world: World) -> None:
        self.reach = world.reach
        self.on_crash_point: Callable[[str, str], None] = _ignore
        self.leading: dict[int, dict[str, int]] = {}
        self.abandoned: set[tuple[int, int, int]] = set()
        self._machines: dict[int, _GroupCoverage | _ControllerCoverage] = {}
        self._written: dict[tuple[int, int, int], int] = {}
        self._moving: dict[int, int] = {}
        self._pulls: dict[tuple[int, int, int], str] = {}
        self._applied: dict[str, int] = {}
        self._ahead_of_log: set[str] = set()
        self._falsely_failed: set[str] = set()
        self.decided: set[TransactionId] = set()
        self._permitted: set[bytes] = set()
        self._installing: set[str] = set()

    # ── members ────────────────────────────────────────────────────────────────────────────────────

    def on_process_died(self, gid: int, name: str) -> None:
        self.leading.get(gid, {}).pop(name, None)
        self._installing.discard(name)

    def on_wiped(self, name: str) -> None:
        self._ahead_of_log.discard(name)
        self._falsely_failed.discard(name)
        self._applied.pop(name, None)

    def on_restored(self, name: str) -> None:
        """Handle the start of a member: it has opened its directory and read its log."""
        if name in self._ahead_of_log:
            self._ahead_of_log.discard(name)
            self.reach("snapshot without a log reset")
        if name in self._falsely_failed:
            self._falsely_failed.discard(name)
            self.reach("failed save came back")

    def on_snapshot_received(self, answer: bytes, term: int) -> None:
        """Handle a snapshot from a peer. ``term`` is the latest term that the receiving member has seen."""
        if ROWS_ANSWER.decode(answer).term > term:
            self.reach("snapshot of a later term")

    def on_snapshot_committed(self, name: str, pieces: int) -> None:
        """Handle the commit of a snapshot. The log is not reset yet."""
        self.on_install_ended(name)
        self._ahead_of_log.add(name)
        if pieces > 1:
            self.reach("snapshot in several chunks")

    def on_log_reset(self, name: str) -> None:
        self._ahead_of_log.discard(name)

    def on_install_started(self, name: str) -> None:
        self._installing.add(name)

    def on_install_ended(self, name: str) -> None:
        """Handle the end of a snapshot installation: committed or aborted."""
        self._installing.discard(name)

    def on_disk_full(self, name: str, work: Callable[[], Any]) -> None:
        match method_name(work):
            case "save":
                if name in self._installing:
                    self.reach("save refused while a snapshot is installed")
                self.reach("save refused by a full disk")
            case "checkpoint" | "write" | "append" | "drop" | "commit":
                self.reach("checkpoint refused by a full disk")

    def on_false_failure(self, name: str, work: Callable[[], Any]) -> None:
        if method_name(work) == "save":
            self._falsely_failed.add(name)

    # ── leaders ────────────────────────────────────────────────────────────────────────────────────

    def on_leader(self, gid: int, term: int, name: str) -> None:
        leading = self.leading.setdefault(gid, {})
        if any(other != name and older < term for other, older in leading.items()):
            self.reach("two leaders at once")
        leading[name] = term
        if gid == 0 and any(self._moving.values()):
            self.reach("controllers elect during a migration")

    def on_chunk_proposed(self, gid: int, command: bytes, name: str) -> None:
        install = GROUP_COMMANDS.decode(command)
        assert isinstance(install, Install)
        first_leader = self._pulls.setdefault((gid, install.shard, install.num), name)
        if install.chunk and first_leader != name:
            self.reach("pull resumed by a new leader")

    def on_rows_sent(self, query: PullRows, answer: PullAnswer) -> None:
        if answer.state == "ahead":
            self.reach("copied while served")
        if not query.cursor.walked and query.cursor.since > answer.cursor.since:
            self.reach("copy continued by a replica behind")

    # ── state machines ─────────────────────────────────────────────────────────────────────────────

    def on_users_loaded(self, from_a_peer: bool) -> None:
        """Handle loading a user table, which comes from a snapshot if ``from_a_peer``, or else from disk."""
        if from_a_peer:
            self.reach("snapshot with users")
        else:
            self.reach("restart with users")

    def on_proposed(self, command: bytes, machine: Any) -> None:
        if machine.users.version:
            value = GROUP_COMMANDS.decode(command)
            if isinstance(value, Write) and all(
                may_execute(machine.users, value.caller, operation) for operation in value.operations
            ):
                self._permitted.add(command)

    def was_permitted(self, command: bytes) -> bool:
        """Return whether all operations of a write were permitted when it was logged."""
        return command in self._permitted

    def on_applied(self, gid: int, position: LogPosition, machine: Any, command: bytes, reply: Any, name: str) -> None:
        highest = self._applied.get(name, 0)
        if position[0] < highest:
            self.reach("tail replayed")
        else:
            self._applied[name] = position[0]
        group = self._machines.get(gid)
        if group is None:
            group = self._machines[gid] = _GroupCoverage(self, gid) if gid else _ControllerCoverage(self)
        if position > group.position:
            group.position = position
            group.applied(machine, command, reply)

    def on_write_done(self, shard: int, session: int, sequence: int, gid: int) -> None:
        first_gid = self._written.setdefault((shard, session, sequence), gid)
        if first_gid != gid:
            self.reach("repeat suppressed elsewhere")

    def was_written(self, shard: int, session: int, sequence: int) -> bool:
        """Whether some group has executed this write."""
        return (shard, session, sequence) in self._written

    def set_migrations(self, gid: int, count: int) -> None:
        """Set the number of current migrations of a group."""
        self._moving[gid] = count


class _GroupCoverage:
    """Counts one group's rare events. Each entry is observed at the first replica that applies it."""

    def __init__(self, coverage: Coverage, gid: int) -> None:
        self._coverage = coverage
        self._gid = gid
        self._parked: frozenset[int] = frozenset()
        self._dropped: set[tuple[int, int]] = set()
        self._endpoints: Mapping[tuple[int, int], tuple[str, ...]] = {}
        self._users = Users()
        self.position: LogPosition = (0, 0)

    def applied(self, machine: Any, command: bytes, reply: Any) -> None:
        value = GROUP_COMMANDS.decode(command)
        match value:
            case Write():
                self._on_write(value, reply, len(machine.configuration.shards))
                if machine.full is not None:
                    self._on_write_while_full(reply)
                if value.caller:
                    self._on_user_write(command, reply)
                return
            case CommitSteps(steps=steps):
                self._on_steps(steps, reply)
                return
            case ExchangeBatch():
                if reply.parts and value.batch in self._coverage.decided:
                    self._coverage.reach("lock taken after the decision")
                return
            case CommitBatch():
                self._on_commit(value, reply)
                return
            case SetFull(limit_bytes=0):
                self._coverage.reach("group has room again")
            case SetFull(has_reserve=False):
                self._coverage.reach("reserve used up")
            case SetMembers(members=members):
                if any(spare.node < members.last_node for spare in members.spares):
                    self._coverage.reach("spare took a place")
                return
            case AdoptUsers() if reply == Done(True):
                if _removes_permissions(self._users, value.users) and machine.status().migrations:
                    self._coverage.reach("permission lost during a migration")
                self._users = value.users
                return
            case Configure() if isinstance(reply, Done):
                if not value.mine and value.configuration.member(abs(self._gid)) is not None:
                    self._coverage.reach("another group of the gid")
                self._on_configuration(machine, value.configuration, reply)
            case Install():
                if reply.value is False:
                    self._coverage.reach("install repeated")
                elif any(None in decode_run(run).values.values() for run in value.runs):
                    self._coverage.reach("key deleted while its shard was copied")
                if reply.value and value.rescue is not None and not value.last:
                    self._coverage.reach("frozen copy rescued")
                if reply.value and value.last:
                    self._on_arrival(value.shard, machine)
            case Drop():
                if reply.value is True:
                    if (value.shard, value.num) in self._dropped:
                        self._coverage.reach("drop repeated")
                    self._dropped.add((value.shard, value.num))
        self._coverage.set_migrations(self._gid, machine.status().migrations)

    def _on_write(self, write: Write, outcomes: Any, shards: int) -> None:
        coverage = self._coverage
        for operation, outcome in zip(write.operations, outcomes, strict=True):
            if isinstance(outcome, WrongGroup):
                coverage.reach("write met a lock" if outcome.is_locked else "not served when applied")
            elif isinstance(outcome, Expired):
                coverage.reach("session expired")
            elif isinstance(outcome, Done):
                shard = shard_of(operation.key, shards)
                if coverage.was_written(shard, operation.session, operation.sequence):
                    coverage.reach("repeat suppressed")
                coverage.on_write_done(shard, operation.session, operation.sequence, self._gid)

    def _on_write_while_full(self, outcomes: Any) -> None:
        if any(map(is_refused_as_full, outcomes)):
            self._coverage.reach("write refused by a full group")
        if any(isinstance(outcome, Done) for outcome in outcomes):
            self._coverage.reach("write executed by a full group")

    def _on_steps(self, steps: Sequence[CommitStep], outcomes: Any) -> None:
        decided = self._coverage.decided
        for step, outcome in zip(steps, outcomes, strict=True):
            if isinstance(step, Decide) and outcome == Done(True):
                decided.add(step.id)
                if step.refusal is not None and step.refusal.error == ABORTED:
                    self._coverage.reach("transaction aborted")
                elif is_refused_as_full(step.refusal):
                    self._coverage.reach("vote refused by a full group")
            elif isinstance(step, LockPart) and isinstance(outcome, Done) and step.id in decided:
                self._coverage.reach("lock taken after the decision")

    def _on_commit(self, command: CommitBatch, committed: Committed) -> None:
        self._coverage.decided.add(command.batch)
        for candidate, outcome in zip(command.candidates, committed.outcomes, strict=True):
            votes = [group.votes[candidate.position] for group in command.groups if candidate.position in group.votes]
            if any(vote.after for vote in votes):
                self._coverage.reach("vote assumed rightly" if outcome else "vote assumed wrongly")
            if candidate.refusal is not None and outcome == candidate.refusal:
                self._coverage.reach("transaction aborted")
            elif is_refused_as_full(outcome) and any(is_refused_as_full(vote.then.refusal) for vote in votes):
                self._coverage.reach("vote refused by a full group")

    def _on_arrival(self, shard: int, machine: Any) -> None:
        if any(lock.shard == shard for lock in machine.cross_shard.locks()):
            self._coverage.reach("lock moved with its shard")
        if any(id_[0] == shard and id_ != fence_id(shard) for id_, _ in machine.cross_shard.coordinated()):
            self._coverage.reach("transaction moved with its home")

    def _on_user_write(self, command: bytes, outcomes: Any) -> None:
        refused = [isinstance(outcome, ErrorOutcome) and outcome.error == "NotAuthorized" for outcome in outcomes]
        if any(refused):
            if self._coverage.was_permitted(command):
                self._coverage.reach("permission lost before the write")
            if any(isinstance(outcome, Done) for outcome in outcomes):
                self._coverage.reach("batch refused in part")

    def _on_configuration(self, machine: Any, configuration: Configuration, reply: Done) -> None:
        reach = self._coverage.reach
        if reply.value is False:
            reach("configuration repeated")
            return
        if not configuration.members:
            reach("all groups left")
        endpoints = {(member.gid, member.joined): member.endpoints for member in configuration.members}
        if any(self._endpoints.get(member, there) != there for member, there in endpoints.items()):
            reach("group readdressed")
        self._endpoints = endpoints
        copies = machine.shards_status()
        phases: dict[str, set[int]] = {}
        for copy in copies:
            phases.setdefault(copy["phase"], set()).add(copy["shard"])
        sources = {copy["source"][0] for copy in copies if copy["phase"] == "pulling"}
        destinations = {copy["taker"][0] for copy in copies if copy["phase"] in ("handing", "leaving")}
        if sources & destinations:
            reach("both directions at once")
        if phases.get("pulling", set()) & phases.get("leaving", set()):
            reach("shard back before it was dropped")
        if self._parked & phases.get("serving", set()):
            reach("parked shard regained")
        if self._parked & phases.get("leaving", set()):
            reach("parked shard moved")
        self._parked = frozenset(phases.get("parked", ()))


class _ControllerCoverage:
    """Counts the controllers' rare events. Each entry is observed at the first replica that applies it."""

    def __init__(self, coverage: Coverage) -> None:
        self._coverage = coverage
        self._changes: set[tuple[int, int]] = set()
        self.position: LogPosition = (0, 0)

    def applied(self, machine: Any, command: bytes, reply: Any) -> None:
        value = CONTROLLER_COMMANDS.decode(command)
        if isinstance(value, AdminCommand) and isinstance(reply, Configured):
            if (value.session, value.sequence) in self._changes:
                self._coverage.reach("change repeated")
            self._changes.add((value.session, value.sequence))
        elif isinstance(value, EndEpoch) and isinstance(reply, Done):
            has_won = parse_membership(str(reply.value)).ended_by == value.following.ended_by
            self._coverage.reach("server goes on alone" if has_won else "both servers left an epoch")


def _removes_permissions(before: Users, after: Users) -> bool:
    """Whether a user has lost a permission."""
    return any(
        user.name not in after.by_name
        or (user.admin and not after.by_name[user.name].admin)
        or not set(user.reads) <= set(after.by_name[user.name].reads)
        or not set(user.writes) <= set(after.by_name[user.name].writes)
        for user in before.users
    )


def _ignore(moment: str, member: str) -> None:
    """Do nothing."""
