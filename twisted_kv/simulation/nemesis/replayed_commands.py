"""Replays old commands: sends them to the current leader again at any later time, sometimes with altered content.

A deposed leader that leads again, a successor that has not applied its whole log, and a slow network all log commands
again that were decided long ago. Commands are replayed in bursts, especially during shard migrations, and only if the
system promises to handle them:

- Proposed by the leader again, whether or not they were applied, because they are harmless when repeated
  (state_machine/*commands.py): Configure, Install, Freeze, Dropped, AdoptUsers, CommitSteps, ExchangeBatch and
  ResolveBatch of a group; Found of the controllers.
- Sent to their request handler again: Drop, Open, CloseSessions, Enroll and Claim; Write and Administer only if they
  were applied with a final outcome. Otherwise the client may have been informed that the command was not executed, and
  then it must not be sent again. A Write also goes to other groups, as a retry does after its shard has moved.

Altered commands must be refused or change nothing: a Write or Administer with another request under its sequence
number; a Write of another caller; a Claim with another identity; a Found with another id; a Configure of another
cluster, or with other content under a known number; a newer table of users of another cluster.

During a replay, some batches are also *resolved early*: their home shard logs ResolveBatch as soon as a group locks
their parts, as a new owner of that shard could. The group then releases the locks according to the answer, as in
replica/tasks/coordinator.py. Only the fence keeps such a batch from committing without its locks.
"""

from collections.abc import Callable, Iterator, Mapping
from random import Random
from typing import Any, Final

import msgspec

from twisted_kv.replica.handlers.transaction_handlers import verb_of
from twisted_kv.simulation.world.world import World, chance, one_of, weighted
from twisted_kv.state_machine.batch_commands import FINISHES, NO_TOKEN, ExchangeBatch, Finish, ResolveBatch
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdoptUsers,
    CloseSessions,
    Configure,
    Done,
    ErrorOutcome,
    Expired,
    Open,
    Write,
)
from twisted_kv.state_machine.commit_commands import CommitSteps
from twisted_kv.state_machine.configuration import NO_GROUP, next_configuration
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    AdminCommand,
    Claim,
    Configured,
    CreateCluster,
    Leave,
    OpenAdminSession,
)
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.move_commands import Drop, Dropped, Freeze, Install
from twisted_kv.state_machine.operations import PUT
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.protocol import (
    CTL_CHANGE,
    CTL_CLAIM,
    CTL_ENROLL,
    KV_CLOSE,
    KV_OPEN,
    KV_WRITE,
    SHARD_DROP,
    SHARD_LOCK,
)

_CONTROLLERS: Final = 0
_COMMANDS_KEPT: Final = 60
"""The number of commands that are kept for each group and type."""
_BURST: Final = (1, 2, 4)
_REPLAY_SHARE: Final = 0.6
"""During a replay, the share of proposed tasks that trigger another replayed command."""
_REPLAY_SECONDS: Final = (0.0, 0.0, 0.004, 0.05)
_RESOLVED_SHARE: Final = 0.2
"""During a replay, the share of the ExchangeBatch commands with parts whose batch is resolved early."""

_TASK_WEIGHTS: Final[Mapping[type, float]] = {
    Configure: 2.0,
    Install: 3.0,
    Freeze: 2.0,
    Dropped: 2.0,
    Drop: 3.0,
    CreateCluster: 0.2,
    AdoptUsers: 2.0,
    CommitSteps: 6.0,
    ExchangeBatch: 12.0,
    ResolveBatch: 4.0,
}
"""The replay weight of each type of command that a leader proposes by itself."""
_REQUEST_WEIGHTS: Final[Mapping[type, float]] = {
    Write: 4.0,
    Open: 1.0,
    CloseSessions: 1.0,
    AdminCommand: 3.0,
    OpenAdminSession: 0.5,
    Claim: 1.0,
}
"""The replay weight of each type of command that clients and other groups request."""
_OTHER_CALLER: Final = "admin:thief"
"""An administrator, who has all permissions but cannot use other callers' sessions."""
_VERBS: Final[Mapping[type, str]] = {
    Write: KV_WRITE,
    Open: KV_OPEN,
    CloseSessions: KV_CLOSE,
    Drop: SHARD_DROP,
    AdminCommand: CTL_CHANGE,
    OpenAdminSession: CTL_ENROLL,
    Claim: CTL_CLAIM,
}
"""Maps a command type to the verb of its request. Commands that are not listed are proposed by the leader itself."""


class ReplayedCommands:
    """Records the commands of all groups, and replays them.

    Args:
        send: called with gid, verb and command to send it to the leader of the group. If the verb is "", the leader
            proposes the command itself.
    """

    def __init__(self, world: World, send: Callable[[int, str, bytes], None]) -> None:
        self._world = world
        self._random: Random = world.random_for("echoes")
        self._resolve_random: Random = world.random_for("early resolves")
        self._send = send
        self._recorded: dict[int, dict[type, dict[bytes, Any]]] = {}
        self._applied_configurations: dict[int, Configure] = {}
        self._replayed: set[bytes] = set()
        self._altered: set[bytes] = set()
        self._of_other_callers: set[bytes] = set()
        self._resolving: dict[bytes, dict[int, set[int]]] = {}  # ResolveBatch → gid → the shards with locks
        self._until = 0.0

    # ── recording ──────────────────────────────────────────────────────────────────────────────────

    def on_proposed(self, gid: int, command: bytes) -> None:
        """Record a command that a leader proposes."""
        if command in self._replayed or command in self._altered:
            return
        value = _codec(gid).decode(command)
        if type(value) in _TASK_WEIGHTS:
            self._record(gid, command, value)
            if self._world.clock.seconds() < self._until and self._random.random() < _REPLAY_SHARE:
                seconds = one_of(self._random, _REPLAY_SECONDS)
                self._world.clock.callLater(seconds, self._replay_some, gid, getattr(value, "shard", None))
        is_lock = type(value) is ExchangeBatch and value.parts and gid > 0
        if is_lock and self._world.clock.seconds() < self._until and chance(self._resolve_random, _RESOLVED_SHARE):
            self._resolve_early(gid, value)

    def on_applied(self, gid: int, command: bytes, reply: Any) -> None:
        """Record a command that a state machine has applied."""
        if command in self._resolving and gid > 0 and type(reply[0]) is Done:
            self._release(self._resolving.pop(command), FINISHES.decode(reply[0].value))
        if command in self._replayed:
            self._world.reach("replayed command applied")
        elif command in self._altered:
            if isinstance(reply, ErrorOutcome):
                self._world.reach("altered command refused")
            elif command in self._of_other_callers and all(isinstance(outcome, Expired) for outcome in reply):
                self._world.reach("session of another caller refused")
        else:
            value = _codec(gid).decode(command)
            if type(value) in _REQUEST_WEIGHTS and _has_final_outcome(value, reply):
                self._record(gid, command, value)
            if isinstance(value, Configure) and reply == Done(True):
                self._applied_configurations[gid] = value

    def _record(self, gid: int, command: bytes, value: Any) -> None:
        commands = self._recorded.setdefault(gid, {}).setdefault(type(value), {})
        commands[command] = value
        if len(commands) > _COMMANDS_KEPT:
            del commands[next(iter(commands))]

    # ── replaying ──────────────────────────────────────────────────────────────────────────────────

    def replay(self, seconds: float) -> None:
        """Replay commands in every group now, and after new proposals for this many seconds."""
        self._until = self._world.clock.seconds() + seconds
        for gid in sorted(self._recorded):
            self._replay_some(gid, None)

    def stop(self) -> None:
        """Stop replaying."""
        self._until = 0.0

    def replay_altered(self) -> None:
        """Replay an altered command in every group."""
        for gid in sorted(self._recorded):
            altered = [command for command in self._make_altered(gid) if command is not None]
            if altered:
                value = one_of(self._random, altered)
                command = _codec(gid).encode(value)
                self._altered.add(command)
                if isinstance(value, Write) and value.caller == _OTHER_CALLER:
                    self._of_other_callers.add(command)
                self._send_recorded(gid, "replays an altered command", value, command)

    def _replay_some(self, gid: int, shard: int | None) -> None:
        for _ in range(one_of(self._random, _BURST)):
            recorded = {kind: commands for kind, commands in self._recorded.get(gid, {}).items() if commands}
            weights = {
                kind: weight for kind, weight in {**_TASK_WEIGHTS, **_REQUEST_WEIGHTS}.items() if kind in recorded
            }
            if not weights:
                return
            commands = recorded[weighted(self._random, weights)]
            of_shard = [command for command, value in commands.items() if getattr(value, "shard", shard) == shard]
            command = one_of(self._random, of_shard if of_shard and shard is not None else list(commands))
            self._replayed.add(command)
            value = commands[command]
            receivers = [each for each in sorted(self._recorded) if each != _CONTROLLERS]
            receiver = one_of(self._random, receivers) if isinstance(value, Write) else gid
            self._send_recorded(receiver, "replays a command", value, command)

    def _send_recorded(self, gid: int, what: str, value: Any, command: bytes) -> None:
        self._world.trace.record_notable("replay", what, gid=gid, kind=type(value).__name__)
        # Locks go through the leader's queue, which a backup can pause.
        is_lock = isinstance(value, ExchangeBatch | CommitSteps) and verb_of(value) == SHARD_LOCK
        self._send(gid, SHARD_LOCK if is_lock else _VERBS.get(type(value), ""), command)

    def _resolve_early(self, gid: int, exchange: ExchangeBatch) -> None:
        if (applied := self._applied_configurations.get(gid)) is None:
            return
        owners, request = applied.configuration.shards, ResolveBatch(exchange.batch)
        if (home := owners[exchange.batch[0]]) == NO_GROUP:
            return
        keys = [step.key for part in exchange.parts for step in part.transaction.outer_parts]
        command = GROUP_COMMANDS.encode(request)
        self._resolving.setdefault(command, {})[gid] = {shard_of(key, len(owners)) for key in keys}
        self._send_recorded(home, "resolves a batch early", request, command)

    def _release(self, locked: Mapping[int, set[int]], decision: Finish) -> None:
        decided = dict(decision.tokens)
        for gid, shards in locked.items():
            tokens = tuple([(shard, decided.get(shard, NO_TOKEN)) for shard in sorted(shards)])
            request = ExchangeBatch((Finish(decision.batch, tokens, decision.branches),))
            self._send_recorded(gid, "releases a resolved batch", request, GROUP_COMMANDS.encode(request))

    def _make_altered(self, gid: int) -> Iterator[Any]:
        """Yield one altered command of each type that has been recorded."""
        past = self._recorded[gid]
        for kind, alter in _ALTERATIONS.items():
            commands = list(past.get(kind, {}).values())
            if commands:
                yield alter(one_of(self._random, commands), self._random)
        if gid in self._applied_configurations:
            yield _alter_configuration(self._applied_configurations[gid], self._random)
        for value in [value for value in past.get(Write, {}).values() if value.caller][-1:]:
            yield msgspec.structs.replace(value, caller=_OTHER_CALLER)
            yield _new_puts_of_other_caller(value)


def _codec(gid: int) -> Any:
    return GROUP_COMMANDS if gid != _CONTROLLERS else CONTROLLER_COMMANDS


def _has_final_outcome(value: Any, reply: Any) -> bool:
    """Return whether a command's outcome is final, so that no client can have been told that it was not executed."""
    match value:
        case Write():
            return all(_is_final(outcome) for outcome in reply)
        case AdminCommand():
            return isinstance(reply, Configured) or _is_final(reply)
        case Claim():
            return isinstance(reply, Done)
    return True


def _is_final(outcome: Any) -> bool:
    """Whether this outcome is stored for retries. WrongGroup and temporary refusals are not."""
    return isinstance(outcome, Done | Expired) or (
        isinstance(outcome, ErrorOutcome) and outcome.error not in ("Overloaded", "Unavailable")
    )


# ── altered commands ───────────────────────────────────────────────────────────────────────────────


def _alter_write(value: Write, random: Random) -> Write | None:
    """Return a Write with different values under the same sequence numbers, or None if it cannot be altered."""
    operations = [
        msgspec.structs.replace(operation, value=operation.value + "?")
        for operation in value.operations
        if isinstance(operation.value, str)
    ]
    return Write(tuple(operations), value.caller) if len(operations) == len(value.operations) else None


def _new_puts_of_other_caller(value: Write) -> Write:
    """Return a Write of new puts by another caller in the same sessions. These use the state machine's fast path."""
    puts = [
        msgspec.structs.replace(operation, verb=PUT, value="stolen", sequence=operation.sequence + 10_000)
        for operation in value.operations
    ]
    return Write(tuple(puts), _OTHER_CALLER)


def _alter_change(value: AdminCommand, random: Random) -> AdminCommand | None:
    other = Leave((1 + int(random.random() * 1000),))
    return None if value.change == other else msgspec.structs.replace(value, change=other)


def _alter_claim(value: Claim, random: Random) -> Claim:
    return msgspec.structs.replace(value, identity=f"not {value.identity}")


def _alter_cluster(value: CreateCluster, random: Random) -> CreateCluster:
    return msgspec.structs.replace(value, cluster=f"not {value.cluster}")


def _alter_users(value: AdoptUsers, random: Random) -> AdoptUsers:
    """Return a command that adopts a newer, empty user table from another cluster."""
    return AdoptUsers(f"not {value.cluster}", Users(value.users.version + 100))


def _alter_configuration(value: Configure, random: Random) -> Configure | None:
    """Return the next configuration of another cluster, or the current one with other owners."""
    current = value.configuration
    owners = current.shards[1:] + current.shards[:1]
    if not current.members or 0 in owners or owners == current.shards:
        return None
    next_one = next_configuration(current, current.members, owners)
    if random.random() < 0.5:
        return Configure(f"not {value.cluster}", next_one, value.mine)
    return msgspec.structs.replace(value, configuration=msgspec.structs.replace(next_one, num=current.num))


_ALTERATIONS: Final[Mapping[type, Callable[[Any, Random], Any]]] = {
    Write: _alter_write,
    AdminCommand: _alter_change,
    Claim: _alter_claim,
    CreateCluster: _alter_cluster,
    AdoptUsers: _alter_users,
}
