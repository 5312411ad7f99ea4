"""Builds the membership record from the member data that releases up to format 2 stored.

Those releases kept the group's founding members and its last epoch in the log file's identity table. They kept the last
applied membership change in the data file.
"""

import hashlib
from collections.abc import Mapping

import msgspec

from twisted_kv.consensus.types import HardState
from twisted_kv.interfaces import ILogStore
from twisted_kv.state_machine.members import (
    MEMBERSHIP_FACT,
    REMOVED_FACT,
    Members,
    Membership,
    formed_members,
    parse_members,
)


def has_old_members(facts: Mapping[str, str]) -> bool:
    """Return whether a log file with this identity table needs ``convert_members``."""
    return bool(facts.get("voters")) and MEMBERSHIP_FACT not in facts


def convert_members(log: ILogStore, applied: str | None, position: tuple[int, int]) -> None:
    """Build the membership record, and save it in one transaction.

    Args:
        applied: the members row from the data file, or None if the members have never changed.
        position: the index and term of the last log entry that is applied in the data file.
    """
    facts = log.identity()
    node, incarnation = int(facts["node"]), facts["incarnation"]
    founders = {int(number): each for number, _, each in (pair.partition("=") for pair in facts["voters"].split(","))}
    spelled = ",".join(f"{number}={each}" for number, each in sorted(founders.items()))
    identity = hashlib.sha256(spelled.encode()).hexdigest()[:32]
    entered = parse_members(facts["members"]) if "members" in facts else formed_members(founders, {})
    stored = Members() if applied is None else parse_members(applied)
    start = _position(facts.get("epoch_start", "0.0"))
    previous_start = _position(facts["previous_start"]) if "previous_start" in facts else start
    is_behind = stored.epoch > entered.epoch  # after a crash between the writes to the two files
    if is_behind:
        previous_start, start = start if stored.epoch == entered.epoch + 1 else position, position
    members = max(entered, stored, key=lambda each: (each.epoch, each.num))
    members = msgspec.structs.replace(members, identity=members.identity or identity)
    converted = Membership(members, start, previous_start).facts
    converted |= {name: "" for name in ("members", "epoch_start", "previous_start", "left") if name in facts}
    # Any other unlisted directory has copied the data to replace a lost one, and is waiting to become a voter.
    was_member = members.find(node) is None or founders.get(node) == incarnation or "left" in facts
    if was_member and not members.has_directory(node, incarnation):
        converted[REMOVED_FACT] = "known" if "left" in facts else "yes"
    if not is_behind:
        log.bind(converted)
        return
    state = log.restore().hard_state
    # With Paxos, the vote counts the decided slots.
    vote = min(state.vote, position[0]) if facts["consensus"] == "paxos" else state.vote
    log.begin_epoch(converted, HardState(state.term, vote), position[0] + 1)


def _position(text: str) -> tuple[int, int]:
    index, _, term = text.partition(".")
    return int(index), int(term)
