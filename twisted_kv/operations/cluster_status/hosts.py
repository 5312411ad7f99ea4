"""Groups the servers of a cluster by host, and counts the hosts whose failure a group survives.

A host is the address in a server's endpoint. A group of two also depends on the hosts of the controllers, because one
of its servers may serve alone only if a majority of the controllers agrees.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from twisted_kv.operations.cluster_status.redundancy import count_places, working_voters
from twisted_kv.operations.cluster_status.report import (
    AffectedServer,
    ClusterReport,
    HostedServer,
    HostReport,
    Members,
    Redundancy,
    group_title,
    leader_of,
)
from twisted_kv.replica.status import GroupName
from twisted_kv.state_machine.members import PAIR

_ADDRESS: Final = r"(\[[^]]+\]|(?:\\.|[^:\\=])+)(?::|$)"
_NAMED_HOST: Final = re.compile(rf"(?:tcp|tls|ssl):(?:.*:)?host={_ADDRESS}")
_FIRST_WORD: Final = re.compile(rf"(?:tcp|tls|ssl):{_ADDRESS}")
_LOCAL: Final = "127.0.0.1"


def host_of(endpoint: str) -> str:
    r"""Return the address in a client endpoint; "" if it has none. All names of this machine give the same address.

    >>> [host_of(each) for each in ("tls:KV1.example:7001", "tcp:port=1:host=a", "tcp:[fd00::2]:1", r"tcp:fd00\:\:2:1")]
    ['kv1.example', 'a', 'fd00::2', 'fd00::2']
    >>> [host_of(each) for each in ("tcp:localhost:1", "tcp:[::1]:1", "unix:/run/kv", "")]
    ['127.0.0.1', '127.0.0.1', '127.0.0.1', '']
    """
    found = _NAMED_HOST.match(endpoint) or _FIRST_WORD.match(endpoint)
    address = found[1].strip("[]").replace("\\", "").lower() if found else ""
    return _LOCAL if address in ("localhost", "::1") or endpoint.startswith("unix:") else address


class GroupHosts(NamedTuple):
    """The hosts of a group.

    Attributes:
        voters: the host of each working voter.
        size: the number of voters, including failed ones.
        is_pair: whether either of two voters may serve alone.
        spares: the host of each spare that is ready.
        places: the number of voters that spares can restore the group to.
    """

    voters: tuple[str, ...]
    size: int
    is_pair: bool = False
    spares: tuple[str, ...] = ()
    places: int = 0

    @classmethod
    def at(cls, endpoints: Iterable[str], is_pair: bool = False) -> GroupHosts:
        """Return a group whose voters are at these endpoints and are all working."""
        voters = tuple(map(host_of, endpoints))
        return cls(voters, len(voters), is_pair)

    def has_majority(self, failed: Collection[str]) -> bool:
        """Return whether a majority of the voters still works if the hosts in ``failed`` are down."""
        return 2 * sum(host not in failed for host in self.voters) > self.size

    def without(self, failed: Collection[str], controllers: GroupHosts) -> GroupHosts | None:
        """Return the group's state after the hosts in ``failed`` have failed, or None if it can no longer serve."""
        voters, spares = (tuple(host for host in hosts if host not in failed) for hosts in (self.voters, self.spares))
        if self.has_majority(failed):
            return self._replace(voters=voters, spares=spares)
        if self.is_pair and self.size == len(self.voters) == PAIR and voters and controllers.has_majority(failed):
            return self._replace(voters=voters, spares=spares, size=1)
        return None

    def with_spares_promoted(self) -> GroupHosts:
        """Return the group after spares have taken the places of failed voters."""
        missing = max(0, self.places - len(self.voters))
        voters = self.voters + self.spares[:missing]
        return self._replace(voters=voters, spares=self.spares[missing:], size=max(self.size, len(voters)))


def count_survived(group: GroupHosts, controllers: GroupHosts) -> int:
    """Return how many hosts may fail one after another, in the worst order, if spares take over in between."""
    states = {(frozenset[str](), group.with_spares_promoted())}
    while states:
        following = set()
        for failed, state in states:
            for host in {*state.voters, *state.spares, *(controllers.voters if state.is_pair else ())} - failed:
                after = state.without(failed | {host}, controllers)
                if after is None:
                    return len(failed)
                following.add((failed | {host}, after.with_spares_promoted()))
        states = following
    return 0


def critical_hosts(groups: Mapping[GroupName, GroupHosts]) -> dict[str, list[GroupName]]:
    """Return the groups that would stop if a single host failed, by host."""
    found: dict[str, list[GroupName]] = {}
    for name, group in groups.items():
        for host in sorted({*group.voters} - {""}):
            if group.without([host], groups["controller"]) is None:
                found.setdefault(host, []).append(name)
    return found


# ── the hosts of a report ──────────────────────────────────────────────────────────────────────────


def find_hosts(report: ClusterReport, listed: Mapping[int, Sequence[str]]) -> tuple[list[HostReport], list[Redundancy]]:
    """Return ``hosts`` and ``survives_hosts`` for a report.

    Args:
        listed: each group's endpoints by gid, including groups that have left.
    """
    servers = [*_controllers(report)]
    for gid, members in report.groups.items():
        servers += _servers(gid, members, [at for at in listed.get(gid, ()) if at in report.unreachable])
    by_host: dict[str, list[HostedServer]] = {}
    for server in servers:
        if address := host_of(server.endpoint):
            by_host.setdefault(address, []).append(server)
    if len(by_host) < 2:
        return [HostReport(address, own) for address, own in by_host.items()], []
    groups = {name: _working(name, members, servers) for name, members in report.all_groups.items()}
    # A group that survives no server failure at all is reported as such, since its hosts are not the cause.
    redundant = {each.group for each in report.survives if each.now}
    critical = critical_hosts(groups)
    hosts = [
        HostReport(address, own, [name for name in critical.get(address, ()) if name in redundant])
        for address, own in sorted(by_host.items())
    ]
    survived = []
    for each in report.survives:
        group, controllers = groups[each.group], groups["controller"]
        now, later = count_survived(group._replace(spares=()), controllers), count_survived(group, controllers)
        survived.append(Redundancy(each.group, min(now, each.now), min(max(now, later), each.with_spares)))
    return hosts, survived


def _controllers(report: ClusterReport) -> Iterator[HostedServer]:
    """Yield the controllers, with the endpoints that they use for each other. The user may have given other names."""
    members = report.controller
    peers = {node: at for member in (*members, leader_of(members)) for node, at in member.peers.items() if at}
    answering = {member.node for member in members}
    silent = (
        [at for node, at in peers.items() if node not in answering] if peers else report.silent_servers("controller")
    )
    for server in _servers("controller", members, silent):
        yield replace(server, endpoint=peers.get(server.node, server.endpoint))


def _servers(group: GroupName, members: Members, silent: Sequence[str]) -> list[HostedServer]:
    leader = leader_of(members)
    nodes = {at: node for member in members for node, at in member.peers.items()}
    nodes |= {learner.endpoint: learner.node for learner in leader.learners}
    servers = [HostedServer(group, member.node, member.endpoint, True, member is leader) for member in members]
    # A server that has moved does not respond at its previous address.
    answering = {member.node for member in members}
    return servers + [
        HostedServer(group, nodes.get(at, 0), at, False) for at in silent if nodes.get(at) not in answering
    ]


def _working(name: GroupName, members: Members, servers: Sequence[HostedServer]) -> GroupHosts:
    leader = leader_of(members)
    hosts = {server.node: host_of(server.endpoint) for server in servers if server.group == name}
    voters = tuple(hosts[node] for node in sorted(working_voters(members)))
    spares = tuple(hosts.get(each.node) or host_of(each.endpoint) for each in leader.learners if each.is_ready_spare)
    return GroupHosts(voters, leader.voters, leader.replicas == PAIR, spares, count_places(leader))


def dead_hosts(report: ClusterReport) -> list[HostReport]:
    """Return the hosts that have several servers, none of which responds. Return none if no host responds at all."""
    silent = [host for host in report.hosts if not host.answers]
    return [host for host in silent if len(host.servers) > 1] if len(silent) < len(report.hosts) else []


def server_title(server: HostedServer | AffectedServer) -> str:
    """Return a server's name, for use in messages."""
    return f"{f'node {server.node}' if server.node else 'a server'} of {group_title(server.group)}"


def host_cells(host: HostReport) -> tuple[str, str]:
    """Return a host's table cells: how many of its servers respond, and their names."""
    names = [
        server_title(server) + (" (leader)" if server.leads else "" if server.answers else " (no answer)")
        for server in host.servers
    ]
    return f"{sum(server.answers for server in host.servers)} of {len(names)}", ", ".join(names)


def critical_text(host: str, groups: Sequence[GroupName]) -> str:
    """Return the message for a host on which groups depend."""
    return f"host {host} is a single point of failure for {', '.join(map(group_title, groups))}"


# ── changes ────────────────────────────────────────────────────────────────────────────────────────


def host_warnings(report: ClusterReport, changed: Mapping[GroupName, GroupHosts]) -> list[str]:
    """Return a warning for each host that a change makes critical, unless all servers are on one host.

    Servers that are down count as working, so the result depends only on where the voters are. A group with a single
    voter gets no warning.

    Args:
        changed: the new or changed groups.
    """
    servers = [server for host in report.hosts for server in host.servers]
    before = {}
    for name, members in report.all_groups.items():
        leader = leader_of(members)
        learners = {learner.node for learner in leader.learners if not learner.returns}
        endpoints = [each.endpoint for each in servers if each.group == name and each.node not in learners]
        if report.is_listed(name):
            before[name] = GroupHosts.at(endpoints, leader.replicas == PAIR)
    after = {**before, **changed}
    if len({host for group in after.values() for host in group.voters} - {""}) < 2:
        return []
    known, warnings = critical_hosts(before), []
    for host, names in sorted(critical_hosts(after).items()):
        if new := [name for name in names if name not in known.get(host, ()) and after[name].size > 1]:
            warnings.append(f"warning: after this change, {critical_text(host, new)}")
    return warnings
