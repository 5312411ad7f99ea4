"""Counts the failures that a group survives: by its majority, as a group of two, and with its spares."""

from __future__ import annotations

from collections.abc import Container, Mapping

from twisted_kv.cluster_status.report import ClusterReport, GroupName, Members, MemberStatus, Redundancy, leader_of
from twisted_kv.state_machine.members import PAIR


def survived_at_once(voters: int, working: int, is_pair: bool) -> int:
    """Return how many of the working voters may fail; negative: the group cannot serve.

    >>> survived_at_once(5, 4, False), survived_at_once(2, 2, False), survived_at_once(2, 2, True)
    (1, 0, 1)
    """
    return 1 if is_pair and voters == working == PAIR else working - (voters // 2 + 1)


def survived_with_spares(at_once: int, places: int, spares: int, is_pair: bool) -> int:
    """Return how many servers may fail one after another, if a spare takes over in between.

    Only a leader gives a place to a spare, so spares are of no use to a group that the first failure stops.

    Args:
        places: number of voters, with the learners that get the vote without a command.

    >>> survived_with_spares(1, 3, 2, False), survived_with_spares(0, 2, 1, True), survived_with_spares(0, 2, 1, False)
    (3, 1, 0)
    """
    return at_once + spares if at_once >= 0 and survived_at_once(places, places, is_pair) else at_once


def count_places(leader: MemberStatus) -> int:
    """Return the number of voters, with the learners that get the vote without a command."""
    return leader.voters + sum(learner.returns for learner in leader.learners)


def count_ready_spares(leader: MemberStatus) -> int:
    """Return the number of spares that could take over now."""
    return sum(learner.is_ready_spare for learner in leader.learners)


def find_survived(groups: Mapping[GroupName, Members], unserved: Container[GroupName]) -> list[Redundancy]:
    """Return for each group that serves how many more servers may fail."""
    found = []
    for name, members in groups.items():
        leader = leader_of(members)
        if name in unserved or "voters" not in leader.raw:
            continue
        # A server that has lost its vote may not know that yet.
        learners = {learner.node for learner in leader.learners}
        following = [member for member in members if member.voter and member.leader == leader.node]
        working = {member.node for member in following if not member.disk_full} - learners
        is_pair = leader.replicas == PAIR and "controller" not in unserved
        now = 0 if leader.alone else max(0, survived_at_once(leader.voters, len(working), is_pair))
        later = survived_with_spares(now, count_places(leader), count_ready_spares(leader), is_pair)
        found.append(Redundancy(name, now, later))
    return found


def survived_text(survived: Redundancy) -> str:
    """Return one result of ``find_survived`` for people.

    >>> survived_text(Redundancy(7, 0, 0)), survived_text(Redundancy(7, 1, 2))
    ('survives no further failure', 'survives 1 further failure, 2 with spares')
    """
    now, later = survived.now, survived.with_spares
    text = f"survives {now or 'no'} further failure{'s' if now > 1 else ''}"
    return f"{text}, {later} with spares" if later > now else text


def survived_lines(report: ClusterReport) -> list[str]:
    """Return a line for each number of failures, with the groups that survive so many."""
    groups: dict[str, list[str]] = {}
    for each in report.survives:
        name = "controller" if each.group == "controller" else f"group {each.group}"
        groups.setdefault(survived_text(each), []).append(name)
    return [f"{', '.join(names)}: {text}" for text, names in groups.items()]
