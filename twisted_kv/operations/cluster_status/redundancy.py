"""Counts the failures that a group survives: by its majority, as a group of two, and with its spares."""

from collections.abc import Container, Mapping

from twisted_kv.operations.cluster_status.report import (
    NO_MEMBER,
    ClusterReport,
    Members,
    MemberStatus,
    Redundancy,
    leader_of,
)
from twisted_kv.replica.status import GroupName, ReplicaStatus
from twisted_kv.state_machine.members import CONTROLLERS, PAIR


def survived_at_once(voters: int, working: int, is_pair: bool) -> int:
    """Return how many working voters may fail simultaneously. It is negative if the group cannot serve.

    >>> survived_at_once(5, 4, False), survived_at_once(2, 2, False), survived_at_once(2, 2, True)
    (1, 0, 1)
    """
    return 1 if is_pair and voters == working == PAIR else working - (voters // 2 + 1)


def survived_with_spares(at_once: int, places: int, spares: int, is_pair: bool) -> int:
    """Return how many servers may fail one after another, if a spare takes over in between.

    Only a leader promotes a spare, so spares do not help a group that the first failure stops.

    Args:
        places: the number of voters, including learners that are promoted automatically.

    >>> survived_with_spares(1, 3, 2, False), survived_with_spares(0, 2, 1, True), survived_with_spares(0, 2, 1, False)
    (3, 1, 0)
    """
    return at_once + spares if at_once >= 0 and survived_at_once(places, places, is_pair) else at_once


def count_places(leader: MemberStatus) -> int:
    """Return the number of voters, including learners that are promoted automatically."""
    return leader.voters + sum(learner.returns for learner in leader.learners)


def count_ready_spares(leader: ReplicaStatus) -> int:
    """Return the number of spares that could take over now."""
    return sum(learner.is_ready_spare for learner in leader.learners)


def working_voters(members: Members) -> set[int]:
    """Return the node numbers of the leader and its followers that vote, have caught up and can store entries."""
    leader = leader_of(members)
    following = [member for member in members if member.voter and member.leader == leader.node]
    # A server that has lost its vote may not know that yet.
    learners = {each.node for each in leader.learners}
    storing = {member.node for member in following if not (member.disk_full or member.disk_stalled)}
    return storing - learners - {*leader.lagging}


def find_survived(groups: Mapping[GroupName, Members], unserved: Container[GroupName]) -> list[Redundancy]:
    """Return how many more servers may fail in each group that is serving."""
    placement, found = leader_of(groups.get("controller", ())).placement, []
    for name, members in groups.items():
        leader = leader_of(members)
        if name in unserved or leader is NO_MEMBER:
            continue
        is_pair = leader.replicas == PAIR and "controller" not in unserved
        now = 0 if leader.alone else max(0, survived_at_once(leader.voters, len(working_voters(members)), is_pair))
        if placement is not None:
            now = min(now, placement.limited_by_links.get(CONTROLLERS if name == "controller" else name, now))
        later = survived_with_spares(now, count_places(leader), count_ready_spares(leader), is_pair)
        found.append(Redundancy(name, now, later))
    return found


def survived_texts(report: ClusterReport) -> dict[GroupName, str]:
    """Describe how many host failures each group survives, or server failures if all are on one host."""
    failure = "host failure" if report.survives_hosts else "failure"
    texts = {}
    for each in report.survives_hosts or report.survives:
        text = f"survives {each.now or 'no'} further {failure}{'s' if each.now > 1 else ''}"
        texts[each.group] = f"{text}, {each.with_spares} with spares" if each.with_spares > each.now else text
    return texts


def survival_text(report: ClusterReport) -> str:
    """Return a sentence that says which failures the cluster survives, or "" if the cluster has no managed hosts."""
    if report.placement is None:
        return ""
    # The table knows the hosts and their zones; only the servers know, for example, whether their disks are full.
    count = min([report.placement.hosts_survived, *[each.now for each in report.survives]])
    if report.unserved and all(report.is_served_elsewhere(outage.group) for outage in report.unserved):
        return "A group has no leader, but other groups still serve all of its shards."
    if report.unserved:
        return "A group has no leader, so a part of the cluster does not serve."
    if count < 0:
        return "The controllers have no answer from the leader of a group, so it is unknown what the cluster survives."
    if count == 0:
        return "The cluster does not survive the failure of a host."
    zone = {True: ", or of any one zone", False: ", but not of a whole zone", None: ""}[report.placement.survives_zone]
    return f"The cluster survives the failure of any {'one host' if count == 1 else f'{count} hosts'}{zone}."


def survived_lines(report: ClusterReport) -> list[str]:
    """Return a line for each number of failures, naming the groups that survive that many."""
    groups: dict[str, list[str]] = {}
    for group, text in survived_texts(report).items():
        groups.setdefault(text, []).append("controllers" if group == "controller" else f"group {group}")
    lines = [f"{', '.join(names)}: {text}" for text, names in groups.items()]
    if len(report.hosts) == 1 and any(each.with_spares for each in report.survives):
        lines.append(
            f"all servers are on machine {report.hosts[0].address}, so the cluster stops if that machine fails"
        )
    return [*lines, *filter(None, [survival_text(report)])]
