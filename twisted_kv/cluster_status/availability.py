"""Finds the groups that cannot serve, full disks, and shards without a group.

A group, or the controller, can serve if a majority of its voters answer and one of them knows a leader.
During an election it therefore has no leader for a moment. Groups that left are checked while they are needed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from twisted_kv.cluster_status.fields import Groups, Member, Members, knows_leader, leader_of
from twisted_kv.cluster_status.redundancy import count_places, count_ready_spares
from twisted_kv.state_machine.configuration import NO_GROUP
from twisted_kv.state_machine.members import PAIR

Outage = dict[str, Any]
"""``group``: "controller" or a gid; ``servers``: how many it has; ``voters``: how many of them answer and vote;
``leader``: whether one of them knows a leader; ``other_group_joined``, only if True: these servers are not the group
that joined with this gid, as after the loss of their disks; ``recovering``, only if True: the group was recovered, and
does not know the newest configuration yet; ``unconfigured``, only if True: they have received no configuration since
the group has joined; ``unchecked``, only if True: they have started, and wait for the controllers; ``unlisted``: number
of its leader, if that is no server of the configuration; ``missing``: number of committed entries that no server which
answers has; ``needed``: the majority of its voters, if that is less than the majority of ``servers``; ``pair``, only if
True: it is a group of two; ``rivals``: endpoints of controllers that lead side by side."""


def find_outages(controllers: int, members: Members, listed: Mapping[int, int], groups: Groups) -> list[Outage]:
    """Return the groups that cannot serve, the controller included.

    Args:
        controllers: number of controllers.
        members: status of those that answered.
        listed: gid → number of servers of the group.
        groups: gid → status of its members that answered.
    """
    groups_asked: list[tuple[Any, int, Members]] = [("controller", controllers, members)]
    groups_asked += [(gid, servers, groups.get(gid, ())) for gid, servers in sorted(listed.items())]
    outages = [_find_outage(name, servers, answered) for name, servers, answered in groups_asked]
    return [outage for outage in outages if outage is not None]


def find_full_disks(members: Members, groups: Groups) -> list[dict[str, Any]]:
    """Return the servers whose disks are full: ``group`` as in a ``Outage``, and ``node``.

    >>> find_full_disks([{"node": 1}], {7: [{"node": 2, "disk_full": True}]})
    [{'group': 7, 'node': 2}]
    """
    groups_asked: list[tuple[Any, Members]] = [("controller", members), *sorted(groups.items())]
    return [
        {"group": name, "node": member["node"]}
        for name, answered in groups_asked
        for member in answered
        if member.get("disk_full")
    ]


def find_unreached(groups: Mapping[Any, Members]) -> list[dict[str, Any]]:
    """Return ``group`` and ``node`` of the servers that wait for a leader, although their group has one.

    >>> find_unreached({7: [{"role": "leader"}, {"node": 2, "role": "candidate"}], 8: [{"role": "candidate"}]})
    [{'group': 7, 'node': 2}]
    """
    return [
        {"group": name, "node": member["node"]}
        for name, members in groups.items()
        for member in members
        if (member.get("role") == "candidate" or member.get("missing")) and leader_of(members)
    ]


def find_gone_shards(groups: Groups) -> dict[int, list[int]]:
    """Return gid → shards that the group should receive, and their old owners no longer have.

    >>> find_gone_shards({7: [{"node": 1}, {"node": 2, "gone": [3, 5]}], 8: [{"node": 1}]})
    {7: [3, 5]}
    """
    found = {gid: {shard for member in members for shard in member.get("gone", ())} for gid, members in groups.items()}
    return {gid: sorted(shards) for gid, shards in found.items() if shards}


def count_unowned_shards(config: Mapping[str, Any]) -> int:
    """Return how many shards belong to no group, because none has joined yet or the last one left.

    >>> count_unowned_shards({"num": 3, "shards": [100, 0, 0]})
    2
    """
    return sum(gid == NO_GROUP for gid in config.get("shards", ()))


def _count_missing(members: Members) -> int:
    """Return how many committed entries no member has. One that was paused does not know of them.

    >>> _count_missing([{"last": 20, "missing": 80}, {"last": 70}])
    30
    """
    longest = max(member.get("last", 0) for member in members)
    return int(max(member.get("last", 0) + member.get("missing", 0) for member in members) - longest)


def _find_outage(name: Any, servers: int, members: Members) -> Outage | None:
    """Return why a group with so many addresses cannot serve; None if it can."""
    others = [member for member in members if member.get("other_group_joined")]
    own = [member for member in members if member not in others]
    # Spares, and servers that have lost their vote, have an address too.
    needed = min(servers, count_voters(own) or servers) // 2 + 1
    if others and len(_voters(own)) >= needed:
        # A single server was recovered, or lost its disk, and the group serves without it.
        members, others = own, []
    voters = _voters(members)
    known = knows_leader(members)
    outage = {"group": name, "servers": servers, "voters": len(voters), "leader": known}
    if needed <= servers // 2:
        outage["needed"] = needed
    if any(member.get("replicas") == PAIR for member in members):
        outage["pair"] = True
    if name == "controller" and (rivals := _find_rivals(members)):
        return outage | {"rivals": rivals}
    if voters and not known and (missing := _count_missing(members)):
        return outage | {"missing": missing}
    waiting = sum(bool(member.get("unchecked")) for member in members)
    if waiting and (not voters or len(voters) < needed <= len(voters) + waiting):
        return outage | {"unchecked": True}
    if others:
        return outage | {"other_group_joined": True}
    if any(member.get("recovering") for member in members):
        return outage | {"recovering": True}
    if members and all(member.get("configuration") == 0 for member in members):
        return outage | {"unconfigured": True}
    leaders = {member.get("leader", 0) for member in members if member.get("voter", True)} - {0}
    answered = {member.get("node") for member in members}
    lacks_addresses = name != "controller" and count_voters(members) > servers
    has_all = name != "controller" and len(answered) == servers
    is_unlisted = (lacks_addresses or has_all) and not leaders & answered
    if len(leaders) == 1 and (is_unlisted or leader_of(members).get("moved")):
        return outage | {"unlisted": min(leaders)}
    # If addresses are missing, only the leader shows that there is a majority.
    has_majority = len(voters) >= needed or (lacks_addresses and bool(leaders))
    return None if has_majority and known else outage


def _find_rivals(members: Members) -> list[str]:
    """Return the endpoints of the leaders, if one of them does not know another one."""
    leaders = [member for member in members if member.get("role") == "leader" and "peers" in member]
    are_apart = any(one["node"] not in other["peers"] for one in leaders for other in leaders if one is not other)
    return [leader["endpoint"] for leader in leaders if are_apart]


def _voters(members: Iterable[Member]) -> set[Any]:
    """Return the numbers of the servers that vote. One that is listed twice has one vote."""
    return {member.get("node") for member in members if member.get("voter", True)}


def count_voters(members: Members) -> int:
    """Return how many voters a group has, by its leader, else by any member; 0 if none answers."""
    return int(leader_of(members).get("voters") or max([member.get("voters", 0) for member in members], default=0))


def find_missing_addresses(listed: Mapping[int, int], groups: Groups) -> dict[int, int]:
    """Return gid → number of servers that may come to lead, of the groups with fewer addresses in the configuration.

    >>> find_missing_addresses({7: 2, 8: 3}, {7: [{"voters": 3}], 8: [{"voters": 3}]})
    {7: 3}
    >>> find_missing_addresses({7: 2}, {7: [{"voters": 2}, {"voters": 3, "other_group_joined": True}]})
    {}
    """
    return {gid: count for gid in listed if (count := _count_servers(groups.get(gid, ()))) > listed[gid]}


def _count_servers(members: Members) -> int:
    members = [member for member in members if not member.get("other_group_joined")]
    leader = leader_of(members)
    return count_places(leader) + count_ready_spares(leader) if leader else count_voters(members)


def outage_text(outage: Mapping[str, Any]) -> str:
    """Return the message for people.

    >>> outage_text({"group": 7, "servers": 3, "voters": 1, "leader": False})
    'group 7 cannot serve: of its 3 servers one answers as a voter'
    >>> outage_text({"group": "controller", "servers": 3, "voters": 2, "leader": False})
    'the controller cannot serve: it has no leader'
    >>> outage_text({"group": 7, "servers": 3, "voters": 3, "leader": False, "missing": 12}).partition(":")[0]
    'group 7 cannot serve'
    >>> outage_text({"group": 7, "servers": 2, "voters": 2, "leader": True, "unlisted": 3})
    'group 7 cannot serve: the address of its leader, node 3, is missing: readdress it'
    """
    title = "the controller" if outage["group"] == "controller" else f"group {outage['group']}"
    if outage.get("other_group_joined"):
        return (
            f"{title} cannot serve: its servers have joined with other directories. If they were started with empty "
            "ones, put those back that they had; recovered ones need readdress, but if recover was not given all "
            "directories, first try to start the servers of the others: that loses nothing"
        )
    if "rivals" in outage:
        return (
            f"{title} cannot serve: {' and '.join(outage['rivals'])} lead side by side, since one has an older copy "
            "or an earlier recovery of the directory: change nothing, stop that one, and delete its directory"
        )
    if outage.get("unchecked"):
        return f"{title} cannot serve: it has started, but reaches no controller: see its option --controller"
    if "missing" in outage:
        return (
            f"{title} cannot serve: the last {outage['missing']} entries that it had committed are on no server that "
            "answers, nor are any that it had not reported yet: start one that has them; if all directories are older "
            "copies, recover --again accepts the loss"
        )
    servers, voters = outage["servers"], outage["voters"]
    if voters >= outage.get("needed", servers // 2 + 1):
        if outage["leader"] and outage.get("unconfigured"):
            return f"{title} cannot serve: it has joined, but reaches no controller: see its option --controller"
        if outage["leader"] and outage.get("recovering"):
            return f"{title} cannot serve yet: it was recovered, and looks for its shards"
        if "unlisted" in outage:
            leader = outage["unlisted"]
            return f"{title} cannot serve: the address of its leader, node {leader}, is missing: readdress it"
        return f"{title} cannot serve: it has no leader"
    count = {0: "none", 1: "one"}.get(voters, str(voters))
    text = f"{title} cannot serve: of its {servers} servers {count} answer{'' if voters > 1 else 's'} as a voter"
    if not outage.get("pair"):
        return text
    if voters:
        return f"{text}; its log says why it does not go on alone"
    return f"{text}; start the last one that voted, with its directory: it has the newest writes"
