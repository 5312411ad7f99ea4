"""Checks permission enforcement, the sequence of user tables, and which user table each group uses.

- Only an administrator's change creates a new table, which is derived from the previous one.
- All members of a group use the same table at the same log position, never an older one than before, and never an older
  one than their configuration was made with. So a group that joins later uses no removed permissions.
- A write is executed and answered only for the caller who sent it, and only if the table at its log position permits
  it, or it was executed before. A refusal is final.
- A client may be told that an operation succeeded only if a table that its group could have used in the meantime
  permits it, and that it was forbidden only if such a table forbids it.

Source: docs/operate/security.md. Senders are recorded where requests leave, not taken from commands, and tables are
evaluated by separate code (independent_rules.py).
"""

from bisect import bisect_right
from collections.abc import Iterable
from typing import Any

from twisted_kv.simulation.checkers.checkers import PERMISSIONS, USER_TABLES, ChangeId, LogPosition, ReportViolation
from twisted_kv.simulation.checkers.independent_rules import (
    has_all_permissions,
    is_permitted,
    may_execute,
    shard_of_key,
)
from twisted_kv.state_machine.commands import AdoptUsers, Configure, Done, ErrorOutcome, Operation, Undecided, Write
from twisted_kv.state_machine.controller_commands import (
    AdminCommand,
    Change,
    Configured,
    EditUser,
    QueryConfiguration,
    RemoveUser,
    SetUser,
)
from twisted_kv.state_machine.users import Users

FORBIDDEN = "NotAuthorized"


class PermissionChecker:
    """Checks the permissions in a cluster.

    Args:
        report: called with the checker's name and the text of each violation.

    Attributes:
        is_active: whether the cluster has users; otherwise the expensive checks are skipped.
    """

    def __init__(self, report: ReportViolation) -> None:
        self.is_active = False
        self._report = report
        self._tables = [Users()]
        self._made_with: dict[int, int] = {}
        self._latest: LogPosition = (0, 0)
        self._changers: dict[ChangeId, str] = {}
        self._changes: dict[ChangeId, bool] = {}
        self._groups: dict[int, _GroupTables] = {}
        self._senders: dict[tuple[int, int, int], str] = {}
        self._settled: dict[tuple[int, int, int], bool] = {}

    @property
    def newest(self) -> Users:
        """The newest table of users."""
        return self._tables[-1]

    # ── senders ────────────────────────────────────────────────────────────────────────────────────

    def on_write_sent(self, caller: str, shards: int, operations: Iterable[Operation]) -> None:
        """Record which caller sent these operations."""
        for operation in operations:
            self._senders.setdefault(_ids(operation, shards), caller)

    def on_change_sent(self, caller: str, session: int, sequence: int) -> None:
        """Record which caller sent an administrative change."""
        self._changers.setdefault((session, sequence), caller)

    # ── controllers ────────────────────────────────────────────────────────────────────────────────

    def on_controller_applied(self, position: LogPosition, value: Any, reply: Any, machine: Any, name: str) -> None:
        """Check a controller after a command."""
        if position > self._latest:
            self._latest = position
            if isinstance(value, AdminCommand):
                self._on_admin_command(value, reply, name)
            num = machine.query(QueryConfiguration(-1)).configuration.num
            self._made_with.setdefault(num, self.newest.version)
        if not self._is_made(machine.users):
            self._report(
                USER_TABLES, f"{name} has a table of users, version {machine.users.version}, that no change has made"
            )

    def _on_admin_command(self, value: AdminCommand, reply: Any, name: str) -> None:
        ids, done = (value.session, value.sequence), isinstance(reply, Configured)
        if ids in self._changes:
            if self._changes[ids] != done and (done or is_forbidden(reply)):
                self._report(PERMISSIONS, f"{name} answers {value.change} with {reply}, and had another answer before")
        elif done:
            self._on_change_executed(value, self._changers.get(ids, value.caller), name)
        if done or is_forbidden(reply):
            self._changes.setdefault(ids, done)

    def _on_change_executed(self, value: AdminCommand, caller: str, name: str) -> None:
        if caller != value.caller:
            self._report(PERMISSIONS, f"{name} executes a change of {caller!r} for {value.caller!r}: {value.change}")
        if not has_all_permissions(self.newest, caller):
            self._report(PERMISSIONS, f"{name} executes {value.change} for {caller!r}, who has no permission")
        changed = _next_table(self.newest, value.change, value.pepper)
        if changed != self.newest:
            self._tables.append(changed)

    def _is_made(self, users: Users) -> bool:
        return users.version < len(self._tables) and self._tables[users.version] == users

    # ── groups ─────────────────────────────────────────────────────────────────────────────────────

    def on_overtaken(self, gid: int, position: LogPosition) -> None:
        """Note that the command at ``position`` was overtaken, so that it is checked when it is eventually applied."""
        if gid in self._groups and position > self._groups[gid].latest:
            self._groups[gid].overtaken.add(position)

    def on_group_applied(
        self, gid: int, position: LogPosition, value: Any, reply: Any, machine: Any, name: str
    ) -> None:
        """Check a group's state machine after a command."""
        group = self._groups.get(gid)
        if group is None:
            group = self._groups[gid] = _GroupTables()
        if position > group.latest or position in group.overtaken:
            group.latest = max(group.latest, position)
            group.overtaken.discard(position)
            self._on_first_applied(group, position, value, reply, name)
            if isinstance(value, Write):
                self._check_write(value, reply, len(machine.configuration.shards), self._tables[group.version], name)
        expected = self._tables[group.version_at(position)]
        # A group that adopted the table at a low feature level has no rate limits until it fetches it again.
        if machine.users not in (expected, Users(expected.version, expected.users, expected.pepper)):
            self._report(USER_TABLES, f"{name} uses table {machine.users} at {position}, not {expected}")

    def _on_first_applied(self, group: _GroupTables, position: LogPosition, value: Any, reply: Any, name: str) -> None:
        match value:
            case AdoptUsers(users=users) if not isinstance(reply, ErrorOutcome):
                if not self._is_made(users):
                    self._report(
                        USER_TABLES, f"{name} gets a table of users, version {users.version}, that no change has made"
                    )
                elif users.version > group.version:
                    group.set_version(position, users.version)
            case Configure(configuration=configuration) if reply == Done(True):
                made_with = self._made_with.get(configuration.num, 0)
                if group.version < made_with:
                    self._report(
                        USER_TABLES,
                        f"{name} uses table {group.version} in configuration {configuration.num}, "
                        f"which was made with table {made_with}",
                    )

    def _check_write(self, write: Write, outcomes: Iterable[Any], shards: int, users: Users, name: str) -> None:
        for operation, outcome in zip(write.operations, outcomes, strict=True):
            ids, done = _ids(operation, shards), isinstance(outcome, Done | Undecided)
            caller = self._senders.get(ids)
            # Other outcomes are not stored for retries, so a later one may differ.
            if caller is None or not (done or is_forbidden(outcome)):
                continue
            if write.caller != caller:
                self._report(
                    PERMISSIONS, f"{name} answers {write.caller!r} with {outcome} to a write of {caller!r}: {ids}"
                )
            elif ids in self._settled:
                if self._settled[ids] != done:
                    self._report(
                        PERMISSIONS, f"{name} answers {operation} with {outcome}, and had another answer before"
                    )
            elif done and not may_execute(users, caller, operation):
                self._report(PERMISSIONS, f"{name} executes {operation} for {caller!r}, who has no permission")
            self._settled.setdefault(ids, done)

    def is_outdated(self, version: int) -> bool:
        """Return whether this version of the user table is older than the newest one."""
        return version < self.newest.version

    # ── results of callers ─────────────────────────────────────────────────────────────────────────

    def oldest_version(self) -> int:
        """Return the oldest user table version that any group currently uses. Called when a client sends a request."""
        return min((group.version for group in self._groups.values()), default=0)

    def on_result(self, began: int, caller: str, verb: str, key: str, done: bool) -> None:
        """Check a client's result against the user tables. ``done`` is False if the operation was denied permission.

        Args:
            began: result of ``oldest_version`` when the request was sent.
        """
        if not any(is_permitted(users, caller, verb, key) == done for users in self._tables[began:]):
            versions = f"tables {began} to {self.newest.version}"
            result = "done" if done else "forbidden"
            self._report(
                PERMISSIONS, f"{caller} gets the answer that {verb}({key}) was {result}, which contradicts {versions}"
            )


class _GroupTables:
    """The user table versions that one group has used, by log position.

    Attributes:
        latest: the last log position seen.
        version: the version at that position.
    """

    def __init__(self) -> None:
        self.overtaken: set[LogPosition] = set()
        self.latest: LogPosition = (0, 0)
        self.version = 0
        self._positions: list[LogPosition] = [(0, 0)]
        self._versions = [0]

    def set_version(self, position: LogPosition, version: int) -> None:
        """Record a new table from this log position on."""
        self.version = version
        self._positions.append(position)
        self._versions.append(version)

    def version_at(self, position: LogPosition) -> int:
        """Return the version at a log position."""
        return self._versions[bisect_right(self._positions, position) - 1]


def is_forbidden(reply: Any) -> bool:
    """Return whether a reply is a permission error."""
    return isinstance(reply, ErrorOutcome) and reply.error == FORBIDDEN


def _ids(operation: Operation, shards: int) -> tuple[int, int, int]:
    return shard_of_key(operation.key, shards), operation.session, operation.sequence


def _next_table(users: Users, change: Change, pepper: bytes) -> Users:
    """Return the user table after a change, or the same table if nothing changed. An existing pepper is kept."""
    named = {user.name: user for user in users.users}
    rates = dict(users.rates)
    match change:
        case SetUser(user=user):
            named[user.name] = user
        case RemoveUser(name=name):
            named.pop(name, None)
        case EditUser(name=name, rate=int(rate)):  # the workload edits only rate limits
            rates[name] = rate
    changed = tuple(named[name] for name in sorted(named))
    limits = tuple((name, rates[name]) for name in sorted(named) if rates.get(name))
    if (changed, limits) == (users.users, users.rates):
        return users
    return Users(users.version + 1, changed, users.pepper or pepper, (), limits)
