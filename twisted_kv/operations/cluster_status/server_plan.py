"""Computes how many failures a group survives before and after a change of its servers, without making it."""

from collections.abc import Collection, Mapping
from typing import Any

from twisted_kv.errors import BadRequest
from twisted_kv.operations.cluster_status.hosts import GroupHosts, host_warnings
from twisted_kv.operations.cluster_status.redundancy import survived_at_once, survived_with_spares
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.replica.status import GroupName
from twisted_kv.state_machine.members import PAIR, GroupMember, Members, MembersReport, ServerChange


def plan_servers(report: MembersReport, change: ServerChange, is_spare: bool = False) -> dict[str, Any]:
    """Return the effect of a change.

    Args:
        report: the current members, from their leader.
        is_spare: whether a new server is started as a spare.
    Returns:
        A dictionary. ``group`` is the gid or "controller", and ``changes`` says whether the servers would change.
        ``before`` and ``after`` each have ``voters`` (the node numbers), ``survives`` (how many may fail) and
        ``survives_now`` (how many more may fail in addition to those not voting now; negative if the group could not
        serve). If there are ``spares``, they also have ``survives_with_spares`` (how many may fail one after another).
    Raises:
        BadRequest: the group would refuse the change.
    """
    failed = {each.node for each in report.progress if each.is_copy or not each.answers}
    failed -= {change.added[0]} if change.added and report.find(change.added[0]) in report.learners else set()
    after = _members_after(report, change, is_spare)
    replaced = {change.removed} if change.keeps_number and after.num != report.num else set()
    return {
        "group": change.gid or "controller",
        "changes": after.num != report.num,
        "before": _tolerance(report, failed),
        "after": _tolerance(after, failed - replaced),
    }


def server_warnings(
    cluster: ClusterReport, members: Members, change: ServerChange, is_spare: bool = False
) -> list[str]:
    """Return a warning for each host that a change makes a single point of failure. An invalid change has none."""
    try:
        after = _members_after(members, change, is_spare)
    except BadRequest:
        return []
    name: GroupName = change.gid or "controller"
    # Prefer the current endpoints from the status. The membership record has those at which servers were added.
    known = {each.node: each.endpoint for host in cluster.hosts for each in host.servers if each.group == name}
    known |= dict([change.added]) if change.added else {}
    endpoints = [known.get(place.node, place.endpoint) for place in after.slots]
    return host_warnings(cluster, {name: GroupHosts.at(endpoints, after.replicas == PAIR)})


def _members_after(members: Members, change: ServerChange, is_spare: bool) -> Members:
    try:
        if change.added is not None:
            node, endpoint = change.added
            if change.removed:
                members.check_replacement(change.removed, node)
            present, replaced = members.find(node), members.find(change.removed)
            takes_place = replaced in members.slots
            if present is None:
                is_spare = is_spare or replaced in members.spares
                if replaced is not None and replaced.endpoint == endpoint:
                    members = members.without(change.removed)
                members = members.with_learner(GroupMember(node, "", endpoint, is_spare=is_spare))
            elif present.endpoint != endpoint and change.keeps_number:
                members = members.with_successor(GroupMember(node, "", endpoint))
            elif present.endpoint != endpoint:
                raise ValueError(f"node {node} is at {present.endpoint}")
            if node not in members.incarnations and (takes_place or members.find(node) not in members.spares):
                members = members.with_voter(node)
        was_removed = members.find(change.removed) is None and change.removed <= members.last_node
        return members if was_removed or change.keeps_number else members.without(change.removed)
    except ValueError as error:
        raise BadRequest(str(error)) from None


def _tolerance(members: Members, failed: Collection[int]) -> dict[str, Any]:
    voters, is_pair = sorted(members.incarnations), members.replicas == PAIR
    now = survived_at_once(len(voters), sum(node not in failed for node in voters), is_pair)
    found = {"voters": voters, "survives": survived_at_once(len(voters), len(voters), is_pair), "survives_now": now}
    if spares := [spare.node for spare in members.spares]:
        later = survived_with_spares(now, len(members.slots), sum(node not in failed for node in spares), is_pair)
        found |= {"spares": spares, "survives_with_spares": later}
    return found


def server_plan_lines(plan: Mapping[str, Any]) -> list[str]:
    """Return a plan as human-readable lines."""
    name = "the controllers" if plan["group"] == "controller" else f"group {plan['group']}"
    before, after = plan["before"], plan["after"]
    if not plan["changes"]:
        return [f"nothing would change: {name}: {_tolerance_text(before)}"]
    lines = [f"{name} now: {_tolerance_text(before)}", f"afterwards: {_tolerance_text(after)}"]
    count = len(after["voters"])
    if count == PAIR and not after["survives"] and plan["group"] != "controller":
        lines.append(f"two voters need each other, unless you set: member set {plan['group']} --replicas 2")
    elif count > len(before["voters"]) and count % 2 == 0 and after["survives"] == before["survives"]:
        lines.append("an even number of voters survives no more failures: add another server")
    lines += plan.get("warnings", ())
    if after["survives_now"] < 0:
        lines.append("the change would be refused")
    return lines


def _tolerance_text(group: Mapping[str, Any]) -> str:
    """Return the voters, and how many of them may fail.

    >>> _tolerance_text({"voters": [1, 2, 3], "survives": 1, "survives_now": 0})
    'voters 1, 2, 3; survives the failure of 1, but some do not vote now: of 0 more'
    """
    failures = f"the failure of {group['survives']}" if group["survives"] else "no failure"
    text = f"voters {', '.join(map(str, group['voters']))}; survives {failures}"
    if group["survives_now"] < 0:
        return f"{text}, but too many do not vote now: it cannot serve"
    if group["survives_now"] < group["survives"]:
        text += f", but some do not vote now: of {group['survives_now']} more"
    if "spares" in group:
        spares = ", ".join(f"node {node}" for node in group["spares"])
        text += f"; {group['survives_with_spares']} with spares ({spares})"
    return text
