"""A group's state other than its shards: the applied configuration, users, feature level and pending drops.

A *pending drop* records that a shard was pulled from another group, which keeps its copy until this group asks it to
delete that copy.
"""

import zlib
from collections import Counter
from collections.abc import Mapping
from typing import Final

import msgspec

from twisted_kv.state_machine.commands import SetFull
from twisted_kv.state_machine.configuration import Configuration, ShardOwner
from twisted_kv.state_machine.feature_level import LEVEL_SPACE, LevelState
from twisted_kv.state_machine.fragments import FRAGMENT_SPACE, Fragments
from twisted_kv.state_machine.keys.growth import GrowthLimits
from twisted_kv.state_machine.members import RECOVERIES_ROW, RECOVERIES_SPACE, Recoveries, parse_recoveries
from twisted_kv.state_machine.quota_index import QuotaIndex
from twisted_kv.state_machine.quotas import SetQuotaUsage, ShardUsage
from twisted_kv.state_machine.replay.old_levels import stores_limits, stores_previous_passwords
from twisted_kv.state_machine.rows import MACHINE_SHARD, Row, Value
from twisted_kv.state_machine.users import Users

_CONFIGURATION_SPACE: Final = "configuration"
_CLAIM_SPACE: Final = "claim"
_NUM_ROW: Final = "num"
_CLOCK_SPACE: Final = "clock"
_STAMP_SPACE: Final = "stamp"
_PENDING_DROPS_SPACE: Final = "owed"
_USERS_SPACE: Final = "users"
_CONTROLLERS_SPACE: Final = "controllers"
_FULL_SPACE: Final = "full"
_EXHAUSTED_SPACE: Final = "exhausted"
_USAGE_SPACE: Final = "usage"
_SESSION_AGES_SPACE: Final = "ages"


class AppliedConfiguration(msgspec.Struct, frozen=True):
    """The configuration that the group has applied, and the ID of its cluster.

    ``mine`` is whether the configuration's entry for the group's gid refers to this group (see Configure).
    """

    cluster: str = ""
    mine: bool = False
    configuration: Configuration = Configuration()


class Controllers(msgspec.Struct, frozen=True):
    """The controllers' endpoints after ``num`` membership changes. ``endpoints`` is empty before the first change."""

    num: int = 0
    endpoints: tuple[str, ...] = ()


class SessionAges(msgspec.Struct, frozen=True):
    """Snapshots of each shard's session use counter (state_machine/sessions), used to find idle sessions.

    The group's clock is divided into periods. ``recent`` has each shard's counter at the start of the current period,
    and ``old`` at the start of the previous period. The snapshots belong to the group and do not move with a shard,
    because the groups' clocks differ. A newly arrived shard is first included when the next period starts.

    Attributes:
        began: when the current period began, by the group's clock.
    """

    began: int = 0
    recent: dict[int, int] = {}
    old: dict[int, int] = {}


class PendingDrop(msgspec.Struct, frozen=True):
    """A record that the group ``source`` has yet to delete its copy of a shard that has moved here."""

    source: ShardOwner
    endpoints: tuple[str, ...]


class GroupState:
    """The state of one group, without its shards.

    Attributes:
        applied: the applied configuration.
        users: users and their permissions.
        levels: the feature level.
        recoveries: the group's recoveries (replica/membership/recovery).
        controllers: the controllers' most recently recorded endpoints.
        claimed_identity: the identity with which the group was registered again as the owner of its gid after a
            recovery, or "" if that has never happened.
        claimed_num: the number of the configuration in which the recovered group resumed serving, or 0 if unknown.
        clock: the replicated clock in ms. It advances only while the group has a leader, and has sessions or expiring
            keys (state_machine/keys/expiry).
        stamp: the highest stamp in any applied command or received shard (state_machine/journal_commands).
        full: the command that marked the group as full, or None if it is not full.
        quotas: finds a key's quota. The object is replaced only when the quotas change.
        quota_usage: the exhausted quotas, without reports.
        usage_reports: the last logged report on each shard of the cluster (replica/quota_ledger).
        limits: the rules that follow from ``full`` and ``quota_usage``, or None if all keys may grow.
        rejections: the writes that each quota has rejected since this object was created; not replicated.
        fragments: the fragments of a large command received so far.
    """

    applied: AppliedConfiguration
    users: Users
    levels: LevelState
    recoveries: Recoveries
    controllers: Controllers
    claimed_identity: str
    claimed_num: int
    clock: int
    stamp: int
    full: SetFull | None
    quotas: QuotaIndex
    quota_usage: SetQuotaUsage
    usage_reports: dict[int, ShardUsage]
    limits: GrowthLimits | None
    session_ages: SessionAges
    fragments: Fragments
    _pending_drops: dict[tuple[int, int], PendingDrop]
    _changed: dict[tuple[str, str], str | None]

    def __init__(self) -> None:
        self.rejections: Counter[str] = Counter()
        self.clear()

    @property
    def pending_drops(self) -> Mapping[tuple[int, int], PendingDrop]:
        """The shard copies that source groups have yet to delete, by (shard, the source's configuration number)."""
        return self._pending_drops

    @property
    def needs_claim(self) -> bool:
        """Whether the group was recovered and has not yet been registered again as the owner of its gid.

        Until it is registered, the group must not serve any shard.
        """
        return self.recoveries.identity != self.claimed_identity

    def may_be_lost(self, num: int) -> bool:
        """Return whether the servers that were lost before a recovery may have applied this configuration."""
        return self.recoveries.count > 0 and (self.needs_claim or not self.claimed_num or num <= self.claimed_num)

    def set_claimed_num(self, num: int) -> None:
        """Store the number of the configuration in which a recovered group resumes serving."""
        self.claimed_num = num
        self._changed[_CLAIM_SPACE, _NUM_ROW] = str(num)

    def set_applied(self, applied: AppliedConfiguration, is_outdated: bool = False) -> None:
        """Store the applied configuration, and update the endpoints of pending drops from it.

        Groups that the configuration no longer contains keep their last known endpoints. With ``is_outdated`` (see
        Configure), a recovered group still serves nothing.
        """
        self.applied = applied
        self._changed[_CONFIGURATION_SPACE, "current"] = _to_json(applied)
        if applied.mine and self.needs_claim and not is_outdated:
            self.claimed_identity = self.recoveries.identity
            self._changed[_CLAIM_SPACE, "current"] = self.claimed_identity
        for (shard, num), drop in self._pending_drops.items():
            endpoints = applied.configuration.endpoints_of(drop.source)
            if endpoints and endpoints != drop.endpoints:
                self.add_pending_drop(shard, num, PendingDrop(drop.source, endpoints))

    def set_users(self, users: Users) -> None:
        """Replace the user table. The fields of higher feature levels are dropped, as older members do."""
        level = self.levels.level
        previous = users.previous if stores_previous_passwords(level) else ()
        rates, quotas = (users.rates, users.quotas) if stores_limits(level) else ((), ())
        self.users = msgspec.structs.replace(users, previous=previous, rates=rates, quotas=quotas)
        self._changed[_USERS_SPACE, "table"] = self.users.to_json()
        if self.quotas.quotas and not quotas:
            self._changed.update({(_USAGE_SPACE, str(shard)): None for shard in self.usage_reports})
            self._changed[_EXHAUSTED_SPACE, "current"] = None
            self.quota_usage, self.usage_reports = SetQuotaUsage(), {}
        self._derive_limits()

    def set_quota_usage(self, command: SetQuotaUsage) -> None:
        """Store the exhausted quotas and the usage reports."""
        self.quota_usage = SetQuotaUsage(command.gid, command.exhausted) if command.exhausted else SetQuotaUsage()
        self._changed[_EXHAUSTED_SPACE, "current"] = _to_json(self.quota_usage) if command.exhausted else None
        for report in command.reports:
            self.usage_reports.pop(report.shard, None)  # the least recently saved ones come first
            self.usage_reports[report.shard] = report
            self._changed[_USAGE_SPACE, str(report.shard)] = _to_json(report)
        self._derive_limits()

    def _derive_limits(self) -> None:
        if self.quotas.quotas != self.users.quotas:
            self.quotas = QuotaIndex(self.users.quotas)
        limits = GrowthLimits(self.full, self.quota_usage, self.quotas, self.rejections)
        self.limits = None if limits.is_empty else limits

    def set_recoveries(self, recoveries: Recoveries) -> None:
        """Store that the group was recovered."""
        self.recoveries = recoveries
        self._changed[RECOVERIES_SPACE, RECOVERIES_ROW] = _to_json(recoveries)

    def set_controllers(self, controllers: Controllers) -> None:
        """Store the controllers' new endpoints."""
        self.controllers = controllers
        self._changed[_CONTROLLERS_SPACE, "current"] = _to_json(controllers)

    def advance_clock(self, now: int) -> None:
        """Advance the clock to this time."""
        self.clock = now
        self._changed[_CLOCK_SPACE, "current"] = str(now)

    def raise_stamp(self, stamp: int) -> None:
        """Raise the group's stamp to at least this number."""
        if stamp > self.stamp:
            self.stamp = stamp
            self._changed[_STAMP_SPACE, "current"] = str(stamp)

    def begin_session_period(self, uses: dict[int, int]) -> None:
        """Begin a new period for aging sessions. ``uses`` has the current session use counter of each shard."""
        self.session_ages = SessionAges(self.clock, uses, self.session_ages.recent)
        self._changed[_SESSION_AGES_SPACE, "current"] = _to_json(self.session_ages)

    def set_full(self, state: SetFull) -> None:
        """Store that the group is full, or is no longer full."""
        self.full = state if state.limit_bytes else None
        self._derive_limits()
        self._changed[_FULL_SPACE, "current"] = _to_json(state) if state.limit_bytes else None

    def add_pending_drop(self, shard: int, num: int, drop: PendingDrop) -> None:
        """Record that a source group has yet to delete its copy (shard, num), replacing any earlier record."""
        self._pending_drops[shard, num] = drop
        self._changed[_PENDING_DROPS_SPACE, f"{shard}/{num}"] = _to_json(drop)

    def remove_pending_drop(self, shard: int, num: int) -> None:
        """Remove a pending drop."""
        del self._pending_drops[shard, num]
        self._changed[_PENDING_DROPS_SPACE, f"{shard}/{num}"] = None

    def clear(self) -> None:
        """Reset to the state of a new group."""
        self.applied = AppliedConfiguration()
        self.users = Users()
        self.levels = LevelState(self._store)
        self.recoveries = Recoveries()
        self.controllers = Controllers()
        self.claimed_identity = ""
        self.claimed_num = 0
        self.clock = self.stamp = 0
        self.full = self.limits = None
        self.quotas = QuotaIndex()
        self.quota_usage = SetQuotaUsage()
        self.usage_reports = {}
        self.session_ages = SessionAges()
        self.fragments = Fragments()
        self._pending_drops = {}
        self._changed = {}

    def take_changes(self) -> dict[tuple[int, int, str], dict[str, Value | None]]:
        """Return the rows that changed since the last call, as (shard, num, space) → name → value; None: deleted."""
        spaces: dict[tuple[int, int, str], dict[str, Value | None]] = {}
        for (space, name), text in self._changed.items():
            spaces.setdefault((MACHINE_SHARD, 0, space), {})[name] = text
        self._changed = {}
        if fragments := self.fragments.take_changes():
            spaces[MACHINE_SHARD, 0, FRAGMENT_SPACE] = fragments
        return spaces

    def load(self, row: Row, value: Value) -> None:
        """Restore a stored row."""
        if row.space == _PENDING_DROPS_SPACE:
            shard, _, num = row.name.partition("/")
            self._pending_drops[int(shard), int(num)] = msgspec.json.decode(value, type=PendingDrop)
        elif row.space == _USERS_SPACE:
            self.users = msgspec.json.decode(value, type=Users)
            self._derive_limits()
        elif row.space == LEVEL_SPACE:
            self.levels.load(row.name, value)
        elif row.space == RECOVERIES_SPACE:
            self.recoveries = parse_recoveries(value)
        elif row.space == _CLAIM_SPACE and row.name == _NUM_ROW:
            self.claimed_num = int(value)
        elif row.space == _CLAIM_SPACE:
            self.claimed_identity = str(value)
        elif row.space == _CONTROLLERS_SPACE:
            self.controllers = msgspec.json.decode(value, type=Controllers)
        elif row.space == _CLOCK_SPACE:
            self.clock = int(value)
        elif row.space == _STAMP_SPACE:
            self.stamp = int(value)
        elif row.space == _SESSION_AGES_SPACE:
            self.session_ages = msgspec.json.decode(value, type=SessionAges)
        elif row.space == FRAGMENT_SPACE:
            self.fragments.load(row.name, value)
        elif row.space == _FULL_SPACE:
            self.full = msgspec.json.decode(value, type=SetFull)
            self._derive_limits()
        elif row.space == _EXHAUSTED_SPACE:
            self.quota_usage = msgspec.json.decode(value, type=SetQuotaUsage)
            self._derive_limits()
        elif row.space == _USAGE_SPACE:
            self.usage_reports[int(row.name)] = msgspec.json.decode(value, type=ShardUsage)
        else:
            assert row.space == _CONFIGURATION_SPACE, f"a group has no space {row.space!r}"
            self.applied = msgspec.json.decode(value, type=AppliedConfiguration)

    def digest(self) -> int:
        """Return a 32-bit hash of this state, the same on every replica at the same log index."""
        total = zlib.crc32(_to_json(self.applied).encode())
        for row in self.levels.rows():
            total = zlib.crc32(" ".join(row).encode(), total)
        if self.recoveries.count:
            total = zlib.crc32(_to_json(self.recoveries).encode(), total)
        if self.claimed_identity:
            total = zlib.crc32(f"{self.claimed_identity}{self.claimed_num or ''}".encode(), total)
        if self.controllers.num:
            total = zlib.crc32(_to_json(self.controllers).encode(), total)
        if self.clock:
            total = zlib.crc32(str(self.clock).encode(), total)
        if self.stamp:
            total = zlib.crc32(f"stamp {self.stamp}".encode(), total)
        if self.full is not None:
            total = zlib.crc32(_to_json(self.full).encode(), total)
        if self.quota_usage.exhausted:
            total = zlib.crc32(_to_json(self.quota_usage).encode(), total)
        for _, report in sorted(self.usage_reports.items()):
            total = zlib.crc32(_to_json(report).encode(), total)
        if self.session_ages.began:
            total = zlib.crc32(_to_json(self.session_ages).encode(), total)
        if self.users.version:
            total = zlib.crc32(self.users.to_json().encode(), total)
        for name, drop in sorted(self._pending_drops.items()):
            total = zlib.crc32(f"{name}{_to_json(drop)}".encode(), total)
        return (total + self.fragments.digest()) & 0xFFFFFFFF

    def _store(self, space: str, name: str, value: str | None) -> None:
        self._changed[space, name] = value


def _to_json(value: msgspec.Struct) -> str:
    return msgspec.json.encode(value).decode()
