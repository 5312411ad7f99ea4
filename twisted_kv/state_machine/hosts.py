"""The table of hosts, which the controllers replicate: the cluster's machines, and the servers assigned to each.

This module contains no placement rules. The controllers' leader computes each change (placement/), and the change takes
effect only if the table has not been modified since. Replicas only store the result, so the rules can differ between
versions.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, Literal

import msgspec

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import BALANCE_SECONDS_DEFAULT, HOST_PORT_DEFAULT, REPLACE_SECONDS_DEFAULT

HEADER_SPACE: Final = "hosts"  # "header" → HostsHeader
HOST_SPACE: Final = "host"  # id → HostRow
EVENT_SPACE: Final = "host_event"  # version of the table → HostEvent
SPACES: Final = (HEADER_SPACE, HOST_SPACE, EVENT_SPACE)
EVENTS_MAX: Final = 200
DROPPED_KEPT_SECONDS: Final = 60 * 86400
"""Twice the lifetime of a host's certificates, to allow for clock skew."""

ServerID = tuple[int, int]
"""(gid, node); the controllers have the gid 0."""
GroupsSetting = Literal["auto", "max"] | int
"""The value of ``--groups``."""


class ServerRow(msgspec.Struct, frozen=True):
    """A controller or a member of a group that a host runs.

    Attributes:
        slot: the offset of the server's port from its host's port.
        stage: "founds" if the server is to create its group; "runs" if it is a member or is waiting to be added;
            "deletes" if it is no longer needed, and its host should delete its data directory.
    """

    gid: int
    node: int
    slot: int
    consensus: str = "raft"
    stage: Literal["founds", "runs", "deletes"] = "runs"

    @property
    def id(self) -> ServerID:
        """The server's (gid, node number)."""
        return self.gid, self.node

    @property
    def name(self) -> str:
        """The name of the server's data directory, which also identifies the server in messages."""
        return f"group-{self.gid}-{self.node}" if self.gid else f"controller-{self.node}"


class HostAddress(msgspec.Struct, frozen=True):
    """Where a host and its servers listen.

    >>> HostAddress("tls", "::1", 7100).endpoint(2), HostAddress("tcp", "kv1", 7000).name
    ('tls:[::1]:7102', 'kv1')
    """

    scheme: Literal["tcp", "tls"]
    host: str
    port: int

    @property
    def name(self) -> str:
        """The address, with the port unless that is the default."""
        return self.host if self.port == HOST_PORT_DEFAULT else self.endpoint().partition(":")[2]

    def endpoint(self, slot: int = 0) -> str:
        """Return the client endpoint of the server in a slot; slot 0 is the host itself."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{self.scheme}:{host}:{self.port + slot}"


class HostRow(msgspec.Struct, frozen=True):
    """The record of one host in the table of hosts.

    Attributes:
        id: a random id, created when the host joins.
        secret_hash: SHA-256 of the secret by which the host proves its id.
        zone: the host's failure domain, or "" if it shares none with another host.
        places: the number of replica slots, which is how many group members the host is meant to run.
        state: a host that is "leaving" hands over its servers, and is "removed" afterwards.
        version: the version of the table in which this row last changed.
        no_leaders: whether the host's servers should become leaders only if no other server can.
        maintenance_ends_at: the Unix time until which it runs no leaders and is not replaced. This field and
            ``no_leaders`` are stored only while they are set.
    """

    id: str
    secret_hash: str
    address: HostAddress
    zone: str = ""
    places: int = 1
    state: Literal["active", "leaving", "removed"] = "active"
    servers: tuple[ServerRow, ...] = ()
    version: int = 0
    no_leaders: bool | msgspec.UnsetType = msgspec.UNSET
    maintenance_ends_at: float | msgspec.UnsetType = msgspec.UNSET

    @property
    def needed_servers(self) -> list[ServerRow]:
        """The servers that are not being deleted."""
        return [server for server in self.servers if server.stage != "deletes"]

    @property
    def certificate_owners(self) -> list[str]:
        """The names under which the host's certificates are revoked (transport/tls).

        These are the host's ID and, if the host was removed, its servers' names, which only older certificates use. The
        servers' names are omitted for a replaced host, because its successor runs the same servers.
        """
        servers = self.servers if self.state == "removed" else ()
        return [self.id, *[f"group/{s.gid}/{s.node}" if s.gid else f"controller/{s.node}" for s in servers]]

    def with_server(self, gid: int, node: int, consensus: str, founds: bool = False) -> HostRow:
        """Return this record with a server added at the lowest free port offset. Offset 1 is kept for a controller."""
        used = {server.slot for server in self.servers}
        slot = next(slot for slot in range(2 if gid else 1, len(used) + 3) if slot not in used)
        server = ServerRow(gid, node, slot, consensus, "founds" if founds else "runs")
        return msgspec.structs.replace(self, servers=(*self.servers, server))


class PlacementSettings(msgspec.Struct, frozen=True):
    """The administrator's settings for placing servers and shards on the hosts.

    Attributes:
        replicas: the number of voters of each group, if there are enough hosts.
        replace_seconds: a host or server that is unresponsive for this long is replaced; -1: never.
        balance_seconds: shards are exchanged when the load has been uneven for this long; -1: never.
        consensus: the consensus algorithm for new groups.
        leader_zone: the zone in which leaders should run. It is stored only while it is set.
        groups: the number of groups. Until it is set, the cluster fills all replica slots, and a
            host's members get equal shares of its memory.
    """

    replicas: int = 3
    replace_seconds: int = REPLACE_SECONDS_DEFAULT
    balance_seconds: int = BALANCE_SECONDS_DEFAULT
    consensus: str = "raft"
    leader_zone: str | msgspec.UnsetType = msgspec.UNSET
    groups: GroupsSetting | msgspec.UnsetType = msgspec.UNSET


class UsedSlots(msgspec.Struct, frozen=True):
    """The number of slots per host to which a cluster with ``--groups auto`` has grown, and why it last grew."""

    count: int
    reason: str


class BackupSettings(msgspec.Struct, frozen=True):
    """Where and how often the cluster takes backups.

    Attributes:
        target: the path of a directory, or a URL without secrets (operations/admin/backup_targets).
        keep: the number of recent backups to keep.
        since: when the target was chosen, in seconds since 1970.
    """

    target: str
    interval_seconds: int = 86400
    keep: int = 7
    since: float = 0.0


class LastBackup(msgspec.Struct, frozen=True):
    """The last complete scheduled backup; ``begun_at`` is in seconds since 1970."""

    location: str
    begun_at: float


class HostsHeader(msgspec.Struct, frozen=True):
    """The cluster-wide settings and counters in the table of hosts.

    Attributes:
        version: a counter that increases with each change to the table.
        last_gid: the highest gid of any group created on the hosts. A gid is never reused.
        tokens: the SHA-256 hash and Unix expiry time of each token with which hosts can join.
        dropped: the certificate owner name and Unix deletion time of each recently deleted host, so that its
            certificates stay revoked. The field is omitted until the first deletion, so that older versions store the
            same text.
        backups, last_backup: the backup schedule and its last result. They are stored only while
            they are set.
        used_slots: set when the cluster first grows.
    """

    version: int = 0
    settings: PlacementSettings = PlacementSettings()
    last_gid: int = 0
    tokens: tuple[tuple[str, float], ...] = ()
    dropped: tuple[tuple[str, float], ...] | msgspec.UnsetType = msgspec.UNSET
    backups: BackupSettings | msgspec.UnsetType = msgspec.UNSET
    last_backup: LastBackup | msgspec.UnsetType = msgspec.UNSET
    used_slots: UsedSlots | msgspec.UnsetType = msgspec.UNSET

    def with_groups(self, groups: GroupsSetting) -> HostsHeader:
        """Return the header with this value of ``--groups``. A new value discards ``used_slots``."""
        if groups == self.settings.groups:
            return self
        settings = msgspec.structs.replace(self.settings, groups=groups)
        return msgspec.structs.replace(self, settings=settings, used_slots=msgspec.UNSET)

    def with_dropped(self, owners: Iterable[str], now: float) -> HostsHeader:
        """Return the header with these owners added to ``dropped``, and expired entries removed."""
        kept = [(owner, at) for owner, at in self.dropped or () if now - at < DROPPED_KEPT_SECONDS]
        return msgspec.structs.replace(self, dropped=(*kept, *[(owner, now) for owner in owners]))


class HostEvent(msgspec.Struct, frozen=True):
    """A line of the history of the hosts; ``at`` is in seconds since 1970."""

    at: float
    text: str


class HostsChange(msgspec.Struct, frozen=True):
    """A change of the table.

    Attributes:
        header: the new header, with the version from which the change was computed.
        rows: the rows to add or replace.
        dropped: ids of the rows that are deleted.
    """

    header: HostsHeader
    rows: tuple[HostRow, ...] = ()
    dropped: tuple[str, ...] = ()


class HostTable:
    """The hosts and their servers, as a part of the state of the controllers.

    Args:
        store: called with the space, name and text of each changed row. The text is None if the row was deleted.

    Attributes:
        hosts: id → row. A change replaces the mapping, so a reader may keep it.
        events: version → event, oldest first.
        revoked: the ``certificate_owners`` of the hosts that were removed or replaced.
    """

    def __init__(self, store: Callable[[str, str, str | None], None] = lambda *_: None) -> None:
        self._store = store
        self.header = HostsHeader()
        self.hosts: Mapping[str, HostRow] = {}
        self.events: dict[int, HostEvent] = {}
        self.revoked: tuple[str, ...] = ()

    def apply(self, change: HostsChange, event: HostEvent | None = None) -> None:
        """Make a change that was computed from the current version."""
        assert change.header.version == self.header.version
        version = self.header.version + 1
        self.header = msgspec.structs.replace(change.header, version=version)
        self._store(HEADER_SPACE, "header", _to_json(self.header))
        hosts = {id: row for id, row in self.hosts.items() if id not in change.dropped}
        for id in change.dropped:
            self._store(HOST_SPACE, id, None)
        for row in change.rows:
            hosts[row.id] = msgspec.structs.replace(row, version=version)
            self._store(HOST_SPACE, row.id, _to_json(hosts[row.id]))
        self.hosts = dict(sorted(hosts.items()))
        self._find_revoked()
        if event is not None:
            self.events[version] = event
            self._store(EVENT_SPACE, _event_name(version), _to_json(event))
        if len(self.events) > EVENTS_MAX:
            oldest = next(iter(self.events))
            del self.events[oldest]
            self._store(EVENT_SPACE, _event_name(oldest), None)

    def rows(self) -> Iterator[tuple[str, str, str]]:
        """Yield space, name and text of all rows."""
        for id, row in self.hosts.items():
            yield HOST_SPACE, id, _to_json(row)
        for version, event in self.events.items():
            yield EVENT_SPACE, _event_name(version), _to_json(event)
        if self.header.version:
            yield HEADER_SPACE, "header", _to_json(self.header)

    def load(self, space: str, name: str, text: str) -> None:
        """Restore a stored row. The rows of a space come in ascending order of name.

        Raises:
            Malformed: it cannot be read.
        """
        if space == HEADER_SPACE:
            self.header = _parse(text, HostsHeader)
        elif space == HOST_SPACE:
            self.hosts = {**self.hosts, name: _parse(text, HostRow)}
        else:
            self.events[int(name)] = _parse(text, HostEvent)
        self._find_revoked()

    def _find_revoked(self) -> None:
        removed = [name for row in self.hosts.values() if row.state == "removed" for name in row.certificate_owners]
        self.revoked = (*removed, *[owner for owner, _ in self.header.dropped or ()])


def _event_name(version: int) -> str:
    return f"{version:020d}"


def _to_json(value: msgspec.Struct) -> str:
    return msgspec.json.encode(value).decode()


def _parse[T](text: str, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError as error:
        raise Malformed(f"a row of the table of hosts that cannot be read: {error}") from None
