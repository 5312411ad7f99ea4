"""Queries on a layout for the placement rules: where servers are, where a new one goes, and how many groups fit."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property
from math import inf
from typing import Final, NamedTuple

from msgspec import UNSET

from twisted_kv.operations.placement.layout import SERVER_BYTES, HostState, Layout
from twisted_kv.state_machine.hosts import ServerRow
from twisted_kv.state_machine.members import CONTROLLERS

CONTROLLERS_MIN: Final = 3
UNUSED_GID: Final = -1
"""Stands for a group that has no servers yet."""


class Placed(NamedTuple):
    """A server on its host."""

    host: HostState
    server: ServerRow

    @property
    def endpoint(self) -> str:
        """The endpoint on which the server listens."""
        return self.host.row.address.endpoint(self.server.slot)

    @property
    def text(self) -> str:
        """The server and its host, for messages."""
        return f"{self.server.name} on {self.host.name}"


def zone_of(host: HostState) -> tuple[str, str]:
    """Return a host's failure domain. A host without a zone is a domain by itself."""
    return host.row.zone, "" if host.row.zone else host.row.id


def strain(count: int, places: int) -> float:
    """Return the cost of a host's last server, given that it runs ``count`` servers in ``places`` replica slots.

    The cost is what that server adds to the sum of count² ÷ places over all hosts.

    That sum is lowest when the counts are in proportion to the places. A move from a host with a higher strain to one
    with a lower strain lowers the sum, so rebalancing terminates.
    """
    return (2 * count - 1) / places if places else inf


def _groups_allowed(hosts: Collection[HostState], copies: int, slots: int) -> int:
    """Return how many groups fit into ``slots`` per host, with each one's voters spread over hosts and zones."""
    zones: dict[tuple[str, str], list[int]] = {}
    for host in hosts:
        zones.setdefault(zone_of(host), []).append(min(slots, host.row.places))
    per_zone = 1
    while per_zone < copies and sum(min(per_zone, len(places)) for places in zones.values()) < copies:
        per_zone += 1

    def fit(groups: int) -> bool:
        usable = [min(groups * per_zone, sum(min(groups, each) for each in places)) for places in zones.values()]
        return sum(usable) >= groups * copies

    groups = sum(map(sum, zones.values())) // copies
    while not fit(groups):
        groups -= 1
    return groups


class Occupancy:
    """The servers of a layout, by group and by host.

    Attributes:
        servers: all servers by gid and node, including the ones to be deleted.
        counts: the number of group members on each host, by ID, excluding the ones to be deleted.
        active: the hosts that are not leaving.
    """

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.servers: dict[int, dict[int, Placed]] = {}
        self.counts: Counter[str] = Counter()
        self.active = [host for host in layout.hosts if host.row.state == "active"]
        for host in layout.hosts:
            for server in host.row.servers:
                self.servers.setdefault(server.gid, {})[server.node] = Placed(host, server)
                self.counts[host.row.id] += server.gid != CONTROLLERS and server.stage != "deletes"

    # ── groups ─────────────────────────────────────────────────────────────────────────────────────

    def needed(self, gid: int) -> Mapping[int, Placed]:
        """Return a group's servers that are not to be deleted, by node."""
        return {node: each for node, each in self.servers.get(gid, {}).items() if each.server.stage != "deletes"}

    @cached_property
    def gids(self) -> list[int]:
        """The groups that have a server on a host, in ascending order; the controllers are the first."""
        return [gid for gid in sorted(self.servers) if self.needed(gid)]

    def is_manual(self, gid: int) -> bool:
        """Return whether a group has a member that runs on no host. The rules leave such a group alone."""
        state = self.layout.groups.get(gid)
        return state is not None and not state.members.endpoints.keys() <= self.servers.get(gid, {}).keys()

    def voters_wanted(self, gid: int) -> int:
        """Return how many voters a group should have. Unresponsive hosts count, so a failure never shrinks a group."""
        state, replicas = self.layout.groups.get(gid), self.layout.header.settings.replicas
        # A group shrinks only if --replicas is lowered, not because too few hosts have slots.
        kept = 0 if state is None else min(replicas, len(state.members.voters))
        return max(kept, self._voters_wanted[gid != CONTROLLERS])

    @cached_property
    def _voters_wanted(self) -> tuple[int, int]:
        replicas, with_places = self.layout.header.settings.replicas, sum(host.row.places > 0 for host in self.active)
        # The controllers always need a majority, so an even number would be of no use.
        controllers = max(CONTROLLERS_MIN, replicas | 1)
        return max(1, min(controllers, len(self.active))), max(1, min(replicas, with_places))

    def size_bytes(self, gid: int) -> int:
        """Return the memory that a group's keys need. For a group that has not joined yet, return an estimate."""
        if gid == CONTROLLERS:
            return 0
        state = self.layout.groups.get(gid)
        return state.size_bytes if state is not None and gid in self.layout.ever_joined else self.share_bytes

    @cached_property
    def share_bytes(self) -> int:
        """The size that a new group will have when it has joined."""
        groups, joined = self.layout.groups, self.layout.configuration.groups
        return sum(groups[gid].size_bytes for gid in joined if gid in groups) // (len(joined) + 1)

    @cached_property
    def is_settled(self) -> bool:
        """Whether all groups of the newest configuration have applied it, and no shard moves."""
        groups, newest = self.layout.groups, self.layout.configuration
        return all(
            gid in groups and groups[gid].configuration == newest.num and not groups[gid].is_moving
            for gid in newest.groups
        )

    # ── the number of groups ───────────────────────────────────────────────────────────────────────

    @cached_property
    def hosts(self) -> list[HostState]:
        """The hosts whose replica slots count. An unresponsive host counts until its servers are replaced."""
        return [host for host in self.active if host.row.places and not host.is_lost]

    @property
    def copies(self) -> int:
        """The number of voters that a new group gets."""
        return self.voters_wanted(UNUSED_GID)

    @cached_property
    def joined(self) -> list[int]:
        """The groups in the configuration that the rules manage, in ascending order."""
        return [gid for gid in self.gids if gid in self.layout.configuration.groups and not self.is_manual(gid)]

    @cached_property
    def new(self) -> list[int]:
        """The groups that the rules manage and that have not joined yet, in ascending order."""
        unjoined = [gid for gid in self.gids if gid != CONTROLLERS and gid not in self.layout.ever_joined]
        return [gid for gid in unjoined if not self.is_manual(gid)]

    def groups_with(self, slots: int) -> int:
        """Return how many groups the rules can manage if each host uses at most this many slots."""
        configuration, replicas = self.layout.configuration, self.layout.header.settings.replicas
        manual = len(configuration.groups) - len(self.joined)
        # A new group must not have fewer copies than the groups from which it takes its shards.
        lacks_copies = manual and self.copies < replicas
        # While a lost host cannot be replaced, the repairs are blocked, and no group joins or leaves.
        lacks_hosts = len(self.hosts) < (self.copies if self.joined else 1)
        if self._is_partly_hosted or lacks_copies or lacks_hosts:
            return len(self.joined) + len(self.new)
        allowed = max(1, _groups_allowed(self.hosts, self.copies, slots))
        return min(allowed, max(0, len(configuration.shards) - manual))

    def slots_for(self, groups: int) -> int:
        """Return the fewest slots per host that hold this many groups, or all slots if none do."""
        return 1 + bisect_left(range(1, self._places_max), groups, key=self.groups_with)

    @cached_property
    def groups_max(self) -> int:
        """The number of groups that the rules can manage with all slots."""
        return self.groups_with(self._places_max)

    @cached_property
    def groups_wanted(self) -> int:
        """The number of groups that the rules should manage."""
        header, current = self.layout.header, len(self.joined) + len(self.new)
        if header.settings.groups == "auto":
            # Keeping the joined groups lets spare slots make up for a lost host.
            wanted = max(len(self.joined), self.groups_with(header.used_slots.count if header.used_slots else 1))
        elif isinstance(header.settings.groups, int):
            manual = len(self.layout.configuration.groups) - len(self.joined)
            wanted = current if self._is_partly_hosted else max(0, header.settings.groups - manual)
        else:
            wanted = self.groups_max
        return min(wanted, self.groups_max)

    @cached_property
    def slots(self) -> int:
        """The number of slots that each host should use, if it has that many."""
        if self.layout.header.settings.groups in (UNSET, "max"):
            return self._places_max
        return self.slots_for(self.groups_wanted)

    def slots_of(self, host: HostState) -> int:
        """Return the number of slots that a host should use."""
        return min(host.row.places, self.slots)

    @cached_property
    def _places_max(self) -> int:
        return max([1, *[host.row.places for host in self.layout.hosts if host.row.state != "removed"]])

    @cached_property
    def _is_partly_hosted(self) -> bool:
        return any(gid != CONTROLLERS and self.is_manual(gid) for gid in self.gids)

    # ── servers ────────────────────────────────────────────────────────────────────────────────────

    def is_down(self, placed: Placed) -> bool:
        """Return whether a server is considered gone, so that nothing waits for it any longer."""
        host = placed.host
        is_gone = host.is_lost or (host.row.state != "active" and not host.answers)
        return is_gone or placed.server.id in self.layout.failed or placed.server.stage == "deletes"

    def is_only_one_failing(self, placed: Placed) -> bool:
        """Return whether a server is the only one in its group that keeps crashing.

        Whatever crashes several servers, such as a bug triggered by a request, would crash their replacements too.
        """
        return [id for id in self.layout.failing if id[0] == placed.server.gid] == [placed.server.id]

    def objection(self, placed: Placed) -> str:
        """Return why a server has to be replaced, or "" if it may stay."""
        host, server = placed
        if host.row.state != "active":
            return f"{host.name} is leaving"
        if self.is_down(placed):
            return f"{host.name if host.is_lost else placed.text} is silent"
        if self.is_only_one_failing(placed):
            return f"{placed.text} ends again and again"
        if server.gid != CONTROLLERS and not host.row.places:
            return f"{host.name} has no places"
        if any(other.gid == server.gid and other.node < server.node for other in host.row.needed_servers):
            return f"{host.name} runs two servers of the group"
        return ""

    def worst(self, servers: Iterable[Placed]) -> Placed:
        """Return the server to remove from a group with too many voters. Among equals, that is the oldest."""
        servers = [*servers]
        zones = Counter(zone_of(each.host) for each in servers)

        def badness(each: Placed) -> tuple[float, ...]:
            cost = zones[zone_of(each.host)], self.strain_of(each.server.gid, each.host)
            return self.is_down(each), bool(self.objection(each)), *cost, -each.server.node

        return max(servers, key=badness)

    # ── hosts ──────────────────────────────────────────────────────────────────────────────────────

    def strain_of(self, gid: int, host: HostState, added: int = 0) -> float:
        """Return a host's strain with ``added`` more servers. A controller needs no slot, so its strain is 0."""
        return 0.0 if gid == CONTROLLERS else strain(self.counts[host.row.id] + added, self.slots_of(host))

    @cached_property
    def receiving(self) -> set[str]:
        """The IDs of the hosts that are receiving a copy of a group's data.

        Their final free memory is not known yet.
        """
        return {
            placed.host.row.id
            for gid, state in self.layout.groups.items()
            if gid in self.layout.ever_joined
            for node, placed in self.needed(gid).items()
            if node not in state.members.incarnations
        }

    def has_room(self, host: HostState, size_bytes: int) -> bool:
        """Return whether a host has capacity for a server of this size, in addition to its servers of new groups."""
        new = [each for each in host.row.needed_servers if each.gid and each.gid not in self.layout.ever_joined]
        return host.room_bytes >= size_bytes + len(new) * self.share_bytes

    def is_too_old(self, host: HostState, gid: int) -> bool:
        """Return whether a host's version is too old for a group's feature level.

        A new group is assumed to need the highest level that it could get.
        """
        state = self.layout.groups.get(gid)
        return host.program is not None and host.program.level < (state.members.level if state else self._level_max)

    def free_hosts(self, gid: int) -> Iterator[HostState]:
        """Yield the responsive hosts that may run a server of a group but have none, least strained first."""
        taken = {placed.host.row.id for placed in self.servers.get(gid, {}).values()}
        for host in self._by_strain:
            if host.row.id not in taken and (gid == CONTROLLERS or host.row.places):
                yield host

    def candidates(self, gid: int) -> Iterator[HostState]:
        """Yield the hosts that could run another server of a group, ignoring capacity, least strained first."""
        return (host for host in self.free_hosts(gid) if not self.is_too_old(host, gid))

    def outdated_text(self, gid: int) -> str:
        """Return a message naming the hosts that are too old to run a server of a group, or "" if none is."""
        old = [host.name for host in self.free_hosts(gid) if self.is_too_old(host, gid)]
        return f"the version of {', '.join(old)} is too old" if old else ""

    def targets(self, gid: int) -> list[HostState]:
        """Return the best hosts for another server of a group: one per zone, and one among the hosts without a zone."""
        size_bytes, best = self.size_bytes(gid), dict[str, HostState]()
        for host in self.candidates(gid):
            if host.row.zone not in best and self.has_room(host, size_bytes):
                best[host.row.zone] = host
                if len(best) == len(self._zones):
                    break
        return [*best.values()]

    def shortage(self, size_bytes: int, hosts: Iterable[HostState]) -> str:
        """Describe the resources that a server of this size needs, and what the best of these hosts has free."""
        best = max(hosts, key=lambda host: host.room_bytes)
        memory, disk = size_bytes + SERVER_BYTES, 2 * size_bytes + SERVER_BYTES
        return (
            f"it needs {memory / 1e6:,.0f} MB of memory and {disk / 1e6:,.0f} MB of disk space, and {best.name} has "
            f"{best.memory_bytes / 1e6:,.0f} and {best.disk_bytes / 1e6:,.0f} MB free"
        )

    @cached_property
    def _by_strain(self) -> list[HostState]:
        def order(host: HostState) -> tuple[bool, bool, float, str]:
            strained = strain(self.counts[host.row.id] + 1, self.slots_of(host))
            return host.maintenance_seconds > 0, host.row.id in self.receiving, strained, host.name

        return sorted([host for host in self.active if host.answers], key=order)

    @cached_property
    def _level_max(self) -> int:
        return max([host.program.level for host in self.active if host.program], default=0)

    @cached_property
    def _zones(self) -> set[str]:
        return {host.row.zone for host in self._by_strain}
