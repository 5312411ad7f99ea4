"""Reads fields in the status of members of a group or of the controller (replica/member, ``status``)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from twisted_kv.constants import BEHIND_ENTRIES_MAX

Member = Mapping[str, Any]
Members = Sequence[Member]
Groups = Mapping[int, Members]
"""gid → status of its members."""

MOVING: Final = ("pulling", "handing")
"""Phases of shard copies that delay the next configuration."""
WAITING: Final = ("pulling", "owed")
"""Phases in which another group is needed: it sends the shard, or must still be told to delete its copy."""


def node_of(member: Member) -> int:
    """Return the node number; 0 if it is missing."""
    return int(member.get("node", 0))


def gid_of(member: Member, listed: int) -> int:
    """Return the gid in the status; ``listed`` if it is missing."""
    return int(member.get("gid", listed))


def representative_member(members: Members) -> Member:
    """Return the status of the leader, else of the member that has applied most; {} without members."""
    return max(members, key=lambda member: (member.get("role") == "leader", member.get("applied", 0)), default={})


def leader_of(members: Members) -> Member:
    """Return the status of the leader; {} without one. A former leader may not know yet that it was replaced."""
    leaders = [member for member in members if member.get("role") == "leader"]
    return max(leaders, key=lambda member: member.get("term", 0), default={})


def knows_leader(members: Members) -> bool:
    """Return whether a voter knows a leader. A learner keeps its leader when that is silent."""
    return any(member.get("leader", True) for member in members if member.get("voter", True))


def is_ready_spare(learner: Mapping[str, Any]) -> bool:
    """Return whether a learner in the status of a leader is a spare that has caught up."""
    return "spare" in learner and learner["behind"] is not None and learner["behind"] <= BEHIND_ENTRIES_MAX


def pending(members: Members, phases: Sequence[str]) -> list[Mapping[str, Any]]:
    """Return the shard copies in these phases, of all members."""
    return [line for member in members for line in member.get("pending", ()) if line["phase"] in phases]


def has_configuration(member: Member, num: int | None) -> bool:
    """Return whether the member has applied this configuration and its status lists all its shard copies."""
    return num is not None and member.get("configuration", -1) >= num and not member.get("pending_untold")
