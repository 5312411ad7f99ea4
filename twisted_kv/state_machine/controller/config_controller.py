"""The controllers' state machine, which stores configurations, gid owners, hosts, users and the audit log.

Sessions and sequence numbers ensure that each change is made at most once. Existing configurations never change. The
first replica group that claims a gid becomes its owner, so two groups with the same gid cannot both own a shard.
Changes are refused until a leader has created the cluster.
"""

import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import SHARDS_MAX, VALUE_BYTES_CEILING
from twisted_kv.errors import Reason
from twisted_kv.state_machine import audit, claims, hosts
from twisted_kv.state_machine.claims import LOST, Claims
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Expired, RaiseLevel, SetMembers
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, empty_configuration
from twisted_kv.state_machine.controller import loss_records, moves
from twisted_kv.state_machine.controller.config_changes import apply_change, readdress
from twisted_kv.state_machine.controller.config_history import ConfigurationHistory
from twisted_kv.state_machine.controller.user_changes import apply_user_change
from twisted_kv.state_machine.controller.view_service import end_epoch
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    Abandon,
    AdminCommand,
    Arrive,
    Audited,
    Change,
    ChangeHosts,
    Claim,
    ConfigurationAnswer,
    ConfigurationChange,
    Configured,
    CreateCluster,
    EndEpoch,
    Join,
    Leave,
    OpenAdminSession,
    QueryAudit,
    QueryConfiguration,
    QueryUsers,
    Readdress,
    RecordRestore,
    RemoveUser,
    ReserveRevisions,
    RotateSecret,
    UserChange,
)
from twisted_kv.state_machine.feature_level import LEVEL_SPACE, LevelState
from twisted_kv.state_machine.leader_tasks import InitCluster
from twisted_kv.state_machine.members import RECOVERIES_ROW, RECOVERIES_SPACE, Recoveries, parse_recoveries
from twisted_kv.state_machine.parted_dict import UnchangedRows
from twisted_kv.state_machine.replay.old_commands import (
    OLD_MARK,
    controller_rules,
    raise_old_level,
    unmarked,
    with_old_former,
)
from twisted_kv.state_machine.replay.old_levels import cancels_moves, records_losses
from twisted_kv.state_machine.rows import MACHINE_SHARD, Batch, ChangedRows, Changes, SpaceKey, Value
from twisted_kv.state_machine.sessions import Sessions
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, ReplicatedLimits
from twisted_kv.state_machine.slices import Work, returning
from twisted_kv.state_machine.status import MachineStatus
from twisted_kv.state_machine.users import TABLE_BYTES_MAX, Users, missing_right_text

# Spaces of the rows, all in MACHINE_SHARD. Values are text, so that SQL can read them; only sessions are encoded.
CLUSTER_SPACE: Final = "cluster"  # "id" → cluster id
CONFIGURATION_SPACE: Final = "configuration"  # number → Configuration
SESSION_SPACE: Final = "session"  # see state_machine/sessions
USERS_SPACE: Final = "users"  # "table" → Users
ORIGIN_SPACE: Final = "origin"  # id of a cluster whose backup was restored → ""
CLUSTER_ID_PATTERN: Final = re.compile(r"[!-~]{1,64}")
AUDIT_SPACE: Final = "audit"  # number → audit record


class ConfigurationCreated(NamedTuple):
    """Event: a configuration was created."""

    num: int
    gids: tuple[int, ...]


class ControllerMachine:
    """The controllers' state machine. It implements IStateMachine for the commands in CONTROLLER_COMMANDS.

    It also answers the queries QueryConfiguration, QueryUsers, QueryAudit and EndEpoch.

    Args:
        on_event: called with each new configuration, for the log of the server; not part of the state.

    Attributes:
        hosts: the table of hosts.
        ever_joined: the gids of all configurations.
    """

    def __init__(
        self,
        on_event: Callable[[ConfigurationCreated], None] = lambda _: None,
        limits: ReplicatedLimits = MACHINE_SETTINGS.replicated,
    ) -> None:
        self._limits = limits
        self._on_event = on_event
        self._changed: dict[tuple[int, int, str, str], Value | None] = {}
        self._new_nums: list[int] = []
        self.clear()

    def apply(self, index: int, command: bytes) -> Configured | Done | ErrorOutcome | Expired | SetMembers:
        value, is_old = CONTROLLER_COMMANDS.decode(unmarked(command)), command.startswith(OLD_MARK)
        if is_old and self._levels.has_begun:
            return Done(False)
        if not is_old and not self._levels.has_begun:
            self._levels.begin()
        match value:
            case CreateCluster() as create:
                return self._create_cluster(create)
            case OpenAdminSession(nonce=nonce):
                return Done(self._sessions.open(nonce))
            case AdminCommand() as admin_command:
                return self._apply_admin_command(admin_command)
            case Claim() as claim:
                return self._claim(claim)
            case Arrive() as arrival:
                self._moves.arrive(arrival, self._newest.num)
                return Done()
            case EndEpoch() as request:
                return end_epoch(request, self._claims, self._recoveries.count)
            case ChangeHosts() as change_of_hosts:
                return self._change_hosts(change_of_hosts)
            case RaiseLevel() as raised if is_old:
                return Done(raise_old_level(self._levels, raised))
            case RaiseLevel(level=level, version=version):
                return Done(self._levels.raise_to(level, version))
            case SetMembers() as change:
                return self._set_members(change)

    def query(self, query: Any) -> Any:
        if isinstance(query, QueryUsers):
            return self._users.without_secrets(query.salt_of)
        if isinstance(query, QueryAudit):
            return self._query_audit(query)
        if isinstance(query, EndEpoch):
            assert query.is_query
            return end_epoch(query, self._claims, self._recoveries.count)
        assert isinstance(query, QueryConfiguration), query
        return self._query_configuration(query)

    def apply_in_slices(self, index: int, command: bytes) -> Work[Any]:
        return returning(self.apply(index, command))

    def query_in_slices(self, query: Any) -> Work[Any]:
        return returning(self.query(query))

    def _query_configuration(self, query: QueryConfiguration) -> ConfigurationAnswer | ErrorOutcome:
        if query.num < -1:
            return ErrorOutcome("BadRequest", f"there is no configuration {query.num}; -1 asks for the newest")
        newest = self._newest.num
        configuration = self._history[newest if query.num == -1 else min(query.num, newest)]
        member = configuration.member(query.gid)
        claimed_by = "" if member is None else self._claims.identity(member.gid, member.joined)
        newer = query.users is not None and self._users.version > query.users
        users = self._users if newer else None
        has_claim = query.identity != "" and query.identity == claimed_by
        voters, recoveries = self._claims.voters(claimed_by), self._recoveries.count
        lacks_arrival = False
        if member is not None:
            configuration = self._moves.view(self._history, configuration.num, member)
            is_member = query.users is not None and (has_claim or "" in (claimed_by, query.identity))
            lacks_arrival = is_member and query.num == member.joined and not self._moves.has_arrived(member)
        return ConfigurationAnswer(
            self._cluster,
            configuration,
            claimed_by,
            users,
            lacks_voters=has_claim and (voters.recoveries, voters.epoch) < (recoveries, query.epoch),
            committed=self._claims.committed(claimed_by or query.identity),  # it may have left
            recoveries=recoveries,
            is_successor=query.cluster in self._origins,
            lacks_level=has_claim and not self._moves.is_asking(claimed_by),
            is_abandoned=self._moves.is_abandoned(query.identity),
            lacks_arrival=lacks_arrival,
            revision_floor=self._losses.revision_floor,
            finished=self._losses.finished(configuration, query.gid) if query.gid and query.users is None else (),
            unjoined_until=self._first_joined.get(query.gid, newest + 1) - 1 if query.gid else 0,
        )

    def tasks(self) -> Sequence[InitCluster]:
        return () if self._cluster else (InitCluster(),)

    def take_changes(self) -> Changes:
        for num in self._new_nums:
            self._store(CONFIGURATION_SPACE, _number_name(num), _to_json(self._history[num]))
        rows = self._changed
        self._changed, self._new_nums = {}, []
        for name, value in self._sessions.take_changes().items():
            rows[MACHINE_SHARD, 0, SESSION_SPACE, name] = value
        return Changes(dropped=[], rows=ChangedRows.from_rows(rows))

    def load(self, batches: Iterable[Batch]) -> None:
        for batch in batches:
            for name, value in batch.values.items():
                assert value is not None, "deleted rows are left out"
                self._load(batch.space, name, value)

    def unchanged_keys(self) -> Mapping[SpaceKey, UnchangedRows]:
        return {}

    def clear(self) -> None:
        self._cluster = ""
        self._history = ConfigurationHistory(empty_configuration())
        self._new_nums = []
        self._claims = Claims(self._store)
        self._moves = moves.Moves(self._claims, self._store)
        self._losses = loss_records.LossRecords(self._store)
        self.hosts = hosts.HostTable(self._store)
        self._first_joined: dict[int, int] = {}
        self.ever_joined = self._first_joined.keys()
        self._sessions = Sessions()
        self._users = Users()
        self._levels = LevelState(self._store)
        self._recoveries = Recoveries()
        self._origins: set[str] = set()
        self._records: dict[int, str] = {}
        self._changed = {}

    def free_memory(self) -> bool:
        """Do nothing: this state is small."""
        return False

    def digest(self) -> int:
        digest = 0
        for space, name, value in self._rows():
            digest = zlib.crc32(f"{space} {name} {value}\n".encode(), digest)
        return digest ^ self._sessions.digest()

    def status(self) -> MachineStatus:
        return MachineStatus(
            cluster=self._cluster,
            level=self.level,
            users=self._users.version,
            sessions=len(self._sessions),
            configurations=self._newest.num,
            open_moves=[shard for shard in range(len(self._newest.shards)) if self.is_move_open(shard)],
        )

    @property
    def users(self) -> Users:
        """The users and their permissions."""
        return self._users

    @property
    def history(self) -> Sequence[Configuration]:
        """All configurations, by their numbers."""
        return self._history

    def is_move_open(self, shard: int) -> bool:
        """Return whether the move of a shard to its holder can still be cancelled."""
        return self._moves.is_open(self._newest, shard)

    @property
    def _newest(self) -> Configuration:
        return self._history[-1]

    @property
    def level(self) -> int:
        """The feature level: which commands the log may contain (state_machine/feature_level)."""
        return self._levels.level

    def _set_members(self, command: SetMembers) -> SetMembers:
        if command.members.recoveries.count > self._recoveries.count:
            self._recoveries = command.members.recoveries
            self._store(RECOVERIES_SPACE, RECOVERIES_ROW, _to_json(self._recoveries))
            self._sessions.skip_numbers()
            self._claims.forget_decisions()
            self._commit_all_moves()
            self._set_users(self._users.after_loss())
        return command

    def _commit_all_moves(self) -> None:
        if cancels_moves(self.level):
            self._moves.commit_all(self._newest)

    def _record_loss(self) -> None:
        if records_losses(self.level):
            self._losses.add_loss(self._newest)

    def _create_cluster(self, command: CreateCluster) -> Done | ErrorOutcome:
        if self._cluster:
            return Done(self._cluster)
        if not (
            command.cluster
            and 1 <= command.shards <= SHARDS_MAX
            and 1 <= command.value_bytes_max <= VALUE_BYTES_CEILING
        ):
            return ErrorOutcome(
                "BadRequest", f"no cluster can have {command.shards} shards, {command.value_bytes_max} bytes"
            )
        self._cluster = command.cluster
        self._history = ConfigurationHistory(empty_configuration(command.shards, command.value_bytes_max))
        self._store(CLUSTER_SPACE, "id", command.cluster)
        self._store_newest()
        return Done(self._cluster)

    def _apply_admin_command(self, command: AdminCommand) -> Configured | ErrorOutcome | Expired:
        if not self._cluster:
            return ErrorOutcome("Unavailable", "the cluster has not been created yet")
        session, sequence = command.session, command.sequence
        digest = zlib.crc32(_CHANGES.encode(command.change))
        outcome = self._sessions.recall(session, sequence, command.floor, digest)
        if outcome is None:
            outcome = self._make_change(command)
            text = audit.describe_change(command.change, controller_rules(self._levels).quoted)
            self._add_audit_record(command.at, command.caller, text, outcome)
            self._sessions.record(session, sequence, digest, outcome)
        # The session stores only the configuration's number, because the history never changes.
        return Configured(self._history[outcome.value]) if isinstance(outcome, Done) else outcome

    def _change_hosts(self, command: ChangeHosts) -> Done | ErrorOutcome:
        if (command.hosts.header.version, command.num) != (self.hosts.header.version, self._newest.num):
            return Done(False)
        outcome = Done(True) if command.change is None else self._make_change(AdminCommand(0, 0, 0, command.change))
        if isinstance(outcome, ErrorOutcome):
            return outcome
        self.hosts.apply(command.hosts, command.event)
        if command.caller is not None and command.event is not None:
            self._add_audit_record(command.event.at, command.caller, command.event.text, outcome)
        return Done(True)

    def _make_change(self, command: AdminCommand) -> Done | ErrorOutcome:
        """Make a change. Returns Done(number of the newest configuration)."""
        change = command.change
        if not self._users.has_all_permissions(command.caller):
            return ErrorOutcome("NotAuthorized", missing_right_text(command.caller, "change the cluster"))
        if isinstance(change, UserChange):
            return self._change_users(change, command) or Done(self._newest.num)
        if isinstance(change, RecordRestore):
            if CLUSTER_ID_PATTERN.fullmatch(change.origin) is None:
                return ErrorOutcome("BadRequest", "the id of a cluster has 1 to 64 printable ASCII characters")
            self._origins.add(change.origin)
            self._store(ORIGIN_SPACE, change.origin, "")
            return Done(self._newest.num)
        if isinstance(change, ReserveRevisions):
            self._losses.add_revision(change.revision)
            return Done(self._newest.num)
        if isinstance(change, Abandon):
            return self._abandon(change)
        if command.disclaimed == LOST:
            return ErrorOutcome("BadRequest", "the group was abandoned, and its data must not be served again")
        loss = command.claimant and self._claims.find_loss(command.disclaimed, command.known_epoch, command.known_index)
        if loss:
            return ErrorOutcome("BadRequest", loss)
        before = self._newest
        following = self._following(command, change)
        if isinstance(following, ErrorOutcome):
            return following
        if following is not self._newest:
            self._append(following)
        if isinstance(change, Readdress) and command.disclaimed:
            has_changed = self._claims.replace(change.gid, command.disclaimed, command.claimant)
            if has_changed:
                self._commit_all_moves()
            if has_changed and command.claimant:
                self._record_loss()
            if has_changed and command.claimant and self._newest is before:
                # The groups compare the claim when they apply a configuration.
                self._append(msgspec.structs.replace(before, num=before.num + 1))
        if isinstance(change, Join):
            self._claim_joined(change)
        return Done(self._newest.num)

    def _abandon(self, change: Abandon) -> Done | ErrorOutcome:
        gid, joined, newest = change.gid, change.joined, self._newest
        if refused := self._check_joined(gid, joined):
            return refused
        identity, present = self._claims.identity(gid, joined), newest.member(gid)
        is_same = present is not None and identity != "" and self._claims.identity(gid, present.joined) == identity
        if present is not None and (present.joined == joined or is_same):
            following = apply_change(newest, Leave((gid,)))
            assert isinstance(following, Configuration)
            self._append(following)
            self._claims.claim(gid, present.joined, LOST)
        self._moves.abandon(gid, joined, self._newest.num)
        self._record_loss()
        return Done(self._newest.num)

    def _following(self, command: AdminCommand, change: ConfigurationChange) -> Configuration | ErrorOutcome:
        if not (isinstance(change, Readdress) and command.claimant):
            return apply_change(self._newest, change, controller_rules(self._levels).shared_address_advice)
        # The gid may belong to new servers since the recovered group has left.
        own = ("", command.disclaimed, command.claimant)

        def is_claimed(member: GroupEntry) -> bool:
            return self._claims.identity(member.gid, member.joined) in own

        return readdress(self._newest, change.gid, change.endpoints, is_claimed)

    def _claim_joined(self, join: Join) -> None:
        identities = dict(join.identities)
        for gid, _ in sorted(join.groups):
            member = self._newest.member(gid)
            if member is not None and identities.get(gid):
                self._claims.claim(gid, member.joined, identities[gid])

    def _change_users(self, change: UserChange, command: AdminCommand) -> ErrorOutcome | None:
        users = apply_user_change(self._users, change, command.at)
        if isinstance(users, ErrorOutcome):
            return users
        if isinstance(change, RotateSecret) and (gid := self._find_older_group()):
            return ErrorOutcome("BadRequest", f"group {gid} would reject the old password: {Reason.OLD_SERVERS.value}")
        is_limited = not isinstance(change, RemoveUser) and controller_rules(self._levels).limits_users
        # A table that is already too large may still shrink, so that permissions can be revoked.
        if is_limited and len(users.to_json().encode()) > max(TABLE_BYTES_MAX, len(self._users.to_json().encode())):
            return ErrorOutcome("BadRequest", f"the table of users has at most {TABLE_BYTES_MAX >> 20} MiB")
        if users != self._users:
            self._set_users(users.with_pepper(command.pepper))
        return None

    def _find_older_group(self) -> int:
        """Return the gid of a group that has not reported that it has reached level 4, or 0 if all have."""
        identities = {each.gid: self._claims.identity(each.gid, each.joined) for each in self._newest.members}
        return next((gid for gid, identity in identities.items() if not self._moves.is_asking(identity)), 0)

    def _set_users(self, users: Users) -> None:
        self._users = users
        self._store(USERS_SPACE, "table", users.to_json())

    def _add_audit_record(self, at: float, caller: str, text: str, outcome: Done | ErrorOutcome) -> None:
        newest = self._newest_record
        result = "done" if isinstance(outcome, Done) else f"{outcome.error}: {outcome.text}"
        previous = audit.record_hash(self._records[newest]) if newest else audit.NO_PREVIOUS
        record = audit.Record(newest + 1, at, caller, text, result, self._newest.num, previous)
        self._records[record.number] = audit.encode_record(record)
        self._store(AUDIT_SPACE, _number_name(record.number), self._records[record.number])
        oldest = record.number - self._limits.audit_records
        if self._records.pop(oldest, None) is not None:
            self._changed[MACHINE_SHARD, 0, AUDIT_SPACE, _number_name(oldest)] = None

    @property
    def _newest_record(self) -> int:
        return next(reversed(self._records), 0)

    def _query_audit(self, query: QueryAudit) -> Audited:
        newest = self._newest_record
        first = query.first if query.first >= 0 else newest + 1 + query.first
        numbers = range(max(first, newest - self._limits.audit_records + 1), newest + 1)[: query.count]
        return Audited(tuple(self._records[number] for number in numbers if number in self._records), newest)

    def _append(self, configuration: Configuration) -> None:
        assert configuration.num == len(self._history)
        if cancels_moves(self.level) and not configuration.has_owners_of(self._newest):
            configuration = self._moves.settle(self._history, configuration)
        self._history.append(configuration if self._levels.has_begun else with_old_former(configuration))
        self._note_joins(configuration)
        self._store_newest()
        self._on_event(ConfigurationCreated(configuration.num, tuple(configuration.groups)))

    def _claim(self, claim: Claim) -> Done | ErrorOutcome:
        gid, joined = claim.gid, claim.joined
        if not claim.identity:
            return ErrorOutcome("BadRequest", "a claim needs an identity")
        if refused := self._check_joined(gid, joined):
            return refused
        identity = self._claims.claim(gid, joined, claim.identity)
        if claim.voters is not None and identity == claim.identity:
            self._claims.report_voters(identity, claim.voters)
        if identity == claim.identity and controller_rules(self._levels).stores_committed:
            self._claims.report_committed(identity, claim.committed)
        if records_losses(self.level) and self._claims.has_claim(gid, claim.identity):
            self._losses.add_revision(claim.revision)
            self._losses.add_finished(claim.finished)
        if cancels_moves(self.level):
            if claim.asks_after is not None and identity == claim.identity:
                self._moves.report_asking(identity, claim.asks_after)
            if claim.move is not None and not (
                self._claims.has_claim(gid, claim.identity) and self._moves.commit(self._history, claim.move)
            ):
                return ErrorOutcome(
                    "BadRequest", f"shard {claim.move.shard} does not move to group {claim.move.destination.gid}"
                )
        return Done(identity)

    def _check_joined(self, gid: int, joined: int) -> ErrorOutcome | None:
        member = self._history[joined].member(gid) if 0 < joined <= self._newest.num else None
        if member is None or member.joined != joined:
            return ErrorOutcome("NoSuchGroup", f"group {gid} did not join in configuration {joined}")
        return None

    def _store_newest(self) -> None:
        self._new_nums.append(self._newest.num)  # its row is much larger, so take_changes makes it

    def _store(self, space: str, name: str, value: str | None) -> None:
        self._changed[MACHINE_SHARD, 0, space, name] = value

    def _rows(self) -> Iterator[tuple[str, str, str]]:
        """Yield space, name and value of all rows except the session rows."""
        for number in sorted(self._records):
            yield AUDIT_SPACE, _number_name(number), self._records[number]
        yield from self._claims.rows()
        yield CLUSTER_SPACE, "id", self._cluster
        for configuration in self._history:
            yield CONFIGURATION_SPACE, _number_name(configuration.num), _to_json(configuration)
        yield from self.hosts.rows()
        yield from self._levels.rows()
        yield from self._losses.rows()
        yield from self._moves.rows()
        for origin in sorted(self._origins):
            yield ORIGIN_SPACE, origin, ""
        if self._recoveries.count:
            yield RECOVERIES_SPACE, RECOVERIES_ROW, _to_json(self._recoveries)
        if self._users.version:
            yield USERS_SPACE, "table", self._users.to_json()

    def _load(self, space: str, name: str, value: Value) -> None:
        if space == SESSION_SPACE:
            self._sessions.load(name, value)
            return
        if not isinstance(value, str):
            raise Malformed(f"a {space} row is text")
        if space == CLUSTER_SPACE:
            self._cluster = value
        elif space in claims.SPACES:
            self._claims.load(space, name, value)
        elif space in moves.SPACES:
            self._moves.load(space, name, value)
        elif space == loss_records.LOSS_SPACE:
            self._losses.load(name, value)
        elif space in hosts.SPACES:
            self.hosts.load(space, name, value)
        elif space == CONFIGURATION_SPACE:
            self._load_configuration(value)
        elif space == RECOVERIES_SPACE:
            self._recoveries = parse_recoveries(value)
        elif space == USERS_SPACE:
            self._users = _from_json(value, _decode_users, "table of users")
        elif space == LEVEL_SPACE:
            self._levels.load(name, value)
        elif space == ORIGIN_SPACE:
            self._origins.add(name)
        elif space == AUDIT_SPACE:
            self._records[int(name)] = value
        else:
            raise Malformed(f"a controller has no space {space!r}")

    def _note_joins(self, configuration: Configuration) -> None:
        for member in configuration.members:
            self._first_joined.setdefault(member.gid, configuration.num)

    def _load_configuration(self, text: str) -> None:
        configuration = _from_json(text, _decode_configuration, "configuration")
        if configuration.num == 0:
            self._history = ConfigurationHistory(configuration)
        elif configuration.num == len(self._history):
            self._history.append(configuration)
            self._note_joins(configuration)
        else:
            raise Malformed(f"configuration {configuration.num} follows {self._newest.num}")


def _number_name(num: int) -> str:
    return f"{num:016d}"


def _to_json(value: msgspec.Struct) -> str:
    return _encode_json(value).decode()


def _from_json[T](text: str, decode: Callable[[str], T], what: str) -> T:
    try:
        return decode(text)
    except msgspec.DecodeError as error:
        raise Malformed(f"a {what} that cannot be read: {error}") from None


_CHANGES: Codec[Change] = Codec(Change)
_encode_json = msgspec.json.Encoder().encode
_decode_users = msgspec.json.Decoder(Users).decode
_decode_configuration = msgspec.json.Decoder(Configuration).decode
