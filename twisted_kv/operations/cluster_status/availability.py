"""Finds the groups that cannot serve, full disks, missing addresses, and shards that no group has any more.

A group, including the controllers, can serve if a majority of its voters respond and can write to their disks, and one
of them knows a leader. It is therefore briefly reported as leaderless during an election. Groups that have left are
checked while they are still needed.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from twisted_kv.operations.cluster_status.redundancy import count_places, count_ready_spares
from twisted_kv.operations.cluster_status.report import (
    NO_MEMBER,
    AffectedServer,
    Groups,
    Members,
    MemberStatus,
    Outage,
    group_title,
    knows_leader,
    lag_of,
    leader_of,
    with_controllers,
)
from twisted_kv.replica.status import GroupName
from twisted_kv.state_machine.members import PAIR


def find_outages(controllers: int, members: Members, listed: Mapping[int, int], groups: Groups) -> list[Outage]:
    """Return the groups that cannot serve, the controllers included.

    Args:
        controllers: number of controllers.
        members: the statuses of the controllers that responded.
        listed: each group's number of servers, by gid.
        groups: the statuses of each group's responding members, by gid.
    """
    groups_asked: list[tuple[GroupName, int, Members]] = [("controller", controllers, members)]
    groups_asked += [(gid, servers, groups.get(gid, ())) for gid, servers in sorted(listed.items())]
    outages = [_find_outage(name, servers, answered) for name, servers, answered in groups_asked]
    return [outage for outage in outages if outage is not None]


def find_full_disks(controllers: Members, groups: Groups) -> list[AffectedServer]:
    """Return the servers whose disks are full."""
    all_groups = with_controllers(controllers, dict(sorted(groups.items())))
    return [AffectedServer(name, each.node) for name in all_groups for each in all_groups[name] if each.disk_full]


def find_unreached(groups: Mapping[GroupName, Members]) -> list[AffectedServer]:
    """Return the servers that are still waiting for a leader, although their group has one."""
    return [
        AffectedServer(name, member.node)
        for name, members in groups.items()
        for member in members
        if (member.role == "candidate" or member.missing)
        and leader_of(members) is not NO_MEMBER
        and not member.memory_demanded
    ]


def find_lagging(groups: Mapping[GroupName, Members]) -> list[AffectedServer]:
    """Return the voters that follow their leader, and have not caught up."""
    leaders = {name: leader_of(members) for name, members in groups.items()}
    return [
        AffectedServer(name, member.node)
        for name, members in groups.items()
        for member in members
        if member.node in leaders[name].lagging and member.leader == leaders[name].node and lag_of(member, members)
    ]


def find_gone_shards(groups: Groups) -> dict[int, list[int]]:
    """Return the shards that each group should receive but their previous owners no longer have, by gid."""
    found = {gid: {shard for member in members for shard in member.gone} for gid, members in groups.items()}
    return {gid: sorted(shards) for gid, shards in found.items() if shards}


def _count_missing(members: Members) -> int:
    """Return how many committed entries no member has in its log. A member that was paused is unaware of them.

    >>> _count_missing([MemberStatus(last=20, missing=80), MemberStatus(last=70)])
    30
    """
    return max(member.last + member.missing for member in members) - max(member.last for member in members)


def _find_outage(name: GroupName, servers: int, members: Members) -> Outage | None:
    """Return why a group with ``servers`` addresses cannot serve, or None if it can."""
    others = [member for member in members if member.other_group_joined]
    own = [member for member in members if not member.other_group_joined]
    # Spares, and servers that have lost their vote, have an address too.
    needed = min(servers, count_voters(own) or servers) // 2 + 1
    if others and len(_voters(own)) >= needed:
        # A single server was recovered, or lost its disk, and the group serves without it.
        members, others = own, []
    voters = _voters(members)
    known = knows_leader(members)
    is_pair = any(member.replicas == PAIR for member in members)
    outage = Outage(name, servers, len(voters), known, needed if needed <= servers // 2 else 0, is_pair)
    if name == "controller" and (rivals := _find_rivals(members)):
        return replace(outage, rivals=rivals)
    stalled = voters & {member.node for member in members if member.disk_full or member.disk_stalled}
    if stalled and len(voters - stalled) < needed:
        return replace(outage, disks=sorted(stalled))
    if voters and not known and (missing := _count_missing(members)):
        return replace(outage, missing=missing)
    waiting = sum(member.unchecked for member in members)
    if waiting and (not voters or len(voters) < needed <= len(voters) + waiting):
        return replace(outage, unchecked=True)
    if others:
        return replace(outage, other_group_joined=True)
    if any(member.recovering for member in members):
        return replace(outage, recovering=True)
    if members and all(member.configuration == 0 for member in members):
        return replace(outage, unconfigured=True)
    leaders = {member.leader for member in members if member.voter and member.leader}
    answered = {member.node for member in members}
    lacks_addresses = name != "controller" and count_voters(members) > servers
    has_all = name != "controller" and len(answered) == servers
    is_unlisted = (lacks_addresses or has_all) and not leaders & answered
    if len(leaders) == 1 and (is_unlisted or leader_of(members).moved):
        return replace(outage, unlisted=min(leaders))
    # If addresses are missing, only the leader shows that there is a majority.
    has_majority = len(voters) >= needed or (lacks_addresses and bool(leaders))
    return None if has_majority and known else outage


def _find_rivals(members: Members) -> list[str]:
    """Return the endpoints of all leaders if one does not list another as a peer, or else an empty list."""
    leaders = [member for member in members if member.role == "leader"]
    are_apart = any(one.node not in other.peers for one in leaders for other in leaders if one is not other)
    return [leader.endpoint for leader in leaders if are_apart]


def _voters(members: Iterable[MemberStatus]) -> set[int]:
    """Return the numbers of the servers that vote. One that is listed twice has one vote."""
    return {member.node for member in members if member.voter}


def count_voters(members: Members) -> int:
    """Return a group's number of voters according to its leader, or else any member. It is 0 if none responds."""
    return leader_of(members).voters or max([member.voters for member in members], default=0)


def find_missing_addresses(listed: Mapping[int, int], groups: Groups) -> dict[int, int]:
    """Find the groups that have more potential leaders than addresses in the configuration.

    Returns the number of potential leaders of each such group, by gid.

    >>> find_missing_addresses({7: 2, 8: 3}, {7: [MemberStatus(voters=3)], 8: [MemberStatus(voters=3)]})
    {7: 3}
    >>> find_missing_addresses({7: 2}, {7: [MemberStatus(voters=2), MemberStatus(voters=3, other_group_joined=True)]})
    {}
    """
    return {gid: count for gid in listed if (count := _count_servers(groups.get(gid, ()))) > listed[gid]}


def _count_servers(members: Members) -> int:
    members = [member for member in members if not member.other_group_joined]
    leader = leader_of(members)
    return count_voters(members) if leader is NO_MEMBER else count_places(leader) + count_ready_spares(leader)


def outage_text(outage: Outage) -> str:
    """Return a human-readable description of an outage.

    >>> outage_text(Outage(7, servers=3, voters=1, leader=False))
    'group 7 cannot serve: it has lost its majority (1 of 3 voters available)'
    >>> outage_text(Outage("controller", servers=3, voters=2, leader=False))
    'the controllers cannot serve: they have no leader'
    >>> outage_text(Outage(7, servers=3, voters=2, leader=False))
    'group 7 cannot serve: it has no leader'
    >>> outage_text(Outage(7, servers=3, voters=3, leader=False, missing=12)).partition(":")[0]
    'group 7 cannot serve'
    >>> outage_text(Outage(7, servers=2, voters=2, leader=True, unlisted=3))
    'group 7 cannot serve: the controllers are missing the address of its leader, node 3: run readdress'
    """
    title = group_title(outage.group)
    its, it_has = ("their", "they have") if outage.group == "controller" else ("its", "it has")
    if outage.other_group_joined:
        return (
            f"{title} cannot serve: its servers are not using the registered directories. If they were started with "
            "empty directories, put the original ones back. After a recovery, run readdress; but if recover was not "
            "given all directories, first try to start the other servers, which loses nothing"
        )
    if outage.rivals:
        return (
            f"{title} cannot serve: split brain. {' and '.join(outage.rivals)} are each a leader, because one runs "
            "from an older copy or an earlier recovery of its directory. Change nothing, compare the output of "
            "twisted-kv -c ENDPOINT audit for each, and stop the controllers that are missing the latest changes"
        )
    if outage.disks:
        nodes = ", ".join(map(str, outage.disks))
        disks = f"disks of nodes {nodes} are" if outage.disks[1:] else f"disk of node {nodes} is"
        return f"{title} cannot serve: the {disks} full or stalled"
    if outage.unchecked:
        return f"{title} cannot serve: it has started, but cannot reach the controllers: check its --controller"
    if outage.missing:
        return (
            f"{title} cannot serve: committed log entries are missing on all running servers (at least "
            f"{outage.missing}). Start a server that has them; if all directories are older copies, recover --again "
            "accepts the loss"
        )
    servers, voters = outage.servers, outage.voters
    if voters >= (outage.needed or servers // 2 + 1):
        if outage.leader and outage.unconfigured:
            return f"{title} cannot serve: it has joined, but cannot reach the controllers: check its --controller"
        if outage.leader and outage.recovering:
            return f"{title} cannot serve yet: it was recovered, and can take a minute to find its shards"
        if outage.unlisted:
            address = f"the address of its leader, node {outage.unlisted}"
            return f"{title} cannot serve: the controllers are missing {address}: run readdress"
        return f"{title} cannot serve: {it_has} no leader"
    text = f"{title} cannot serve: {it_has} lost {its} majority ({voters} of {servers} voters available)"
    if not outage.pair:
        return text
    if voters:
        return f"{text}; the remaining server's log says why it cannot continue alone"
    return f"{text}; start the most recent voter with its directory, which has the newest writes"
