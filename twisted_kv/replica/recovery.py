"""Computes how a group of one voter continues the log of a group that has lost its majority.

With Raft, the log with the highest last term, then index, contains each committed entry that any of the directories
has (Raft §5.4.1). With Paxos, each slot may have been decided by a server that is left and others that are lost. So the
directories are combined like the promises of phase 1: the accepted value with the highest ballot is the only one that
can have been decided (Lamport, Paxos Made Simple §2.2).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from twisted_kv.codec import Codec, Malformed
from twisted_kv.consensus.paxos.ballots import next_ballot
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import NOBODY, Entry, HardState, NodeID, Position, Restored
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import IDataStore, ILogStore
from twisted_kv.replica.epochs import MEMBERS_FACT, PREVIOUS_START_FACT, START_FACT, format_position, parse_position
from twisted_kv.replica.group_formation import group_identity
from twisted_kv.replica.identity import EXCLUDED, LOST_FACT, OUTDATED, read_voters
from twisted_kv.state_machine.commands import GROUP_COMMANDS, SetMembers
from twisted_kv.state_machine.members import (
    MEMBERS_ROW,
    MEMBERS_SPACE,
    GroupMember,
    Members,
    encode_members,
    formed_members,
    parse_members,
)
from twisted_kv.state_machine.old_commands import unmarked
from twisted_kv.state_machine.rows import MACHINE_SHARD, RowKey

_MEMBERS: Codec[SetMembers] = Codec(SetMembers)


class Survivor:
    """The content of one directory.

    Args:
        path: for messages.
        facts: the identity of the directory.
        restored: its log.
        position: up to which its data contain the log.
        members: of its state machine, as of this position.

    Attributes:
        node, founders, hard_state: from the log. ``founders`` are the voters with which the group has formed.
        epoch, start: the last epoch that it has entered, and the entry that began it.
        entries: those after ``position`` that count in this epoch, ascending.
        last: index and term of the last one.

    Raises:
        StartRefused: no group can continue with this directory.
    """

    def __init__(
        self, path: str, facts: Mapping[str, str], restored: Restored, position: Position, members: Members
    ) -> None:
        if not facts.get("formed"):
            raise StartRefused(f"{path} never belonged to a group")
        if OUTDATED in facts:
            raise StartRefused(f"{path} cannot be used any more: a server that starts with it says why")
        self.path, self.facts, self.position, self.hard_state = path, facts, position, restored.hard_state
        self.node: NodeID = int(facts["node"])
        self.founders = dict(read_voters(facts))
        self._applied_members = members
        self._entered, self.start = formed_members(self.founders, {}), Position()
        if MEMBERS_FACT in facts:
            self._entered, self.start = parse_members(facts[MEMBERS_FACT]), parse_position(facts[START_FACT])
        entries = [entry for entry in restored.entries if entry.index > position.index]
        if members.epoch > self._entered.epoch:
            # It has crashed before the log was in the epoch of the data (replica/epochs).
            self._entered, self.start, entries = members, position, []
        self.epoch = self._entered.epoch
        self.entries, _ = self.end_epoch(entries)
        self.last = Position(self.entries[-1].index, self.entries[-1].term) if self.entries else position

    @property
    def identity(self) -> str:
        """Identity of the group."""
        return self._entered.identity or group_identity(self.founders)

    @property
    def has_start(self) -> bool:
        """Whether it has the entry that began its epoch; else it lacks entries that others have.

        With Raft, an entry of a former leader, which was never committed, can be in its place.
        """
        is_raft = self.facts["consensus"] == "raft"
        is_other = any(entry.index == self.start.index and entry.term != self.start.term for entry in self.entries)
        return self.last.index >= self.start.index and not (is_raft and is_other)

    @property
    def log_epoch(self) -> int:
        """The epoch of its last entry, which is an earlier one if it has only heard of the present epoch."""
        return self.epoch if self.has_start else self.end_epoch(self.entries[:-1])[1].epoch

    @property
    def members(self) -> Members:
        """The newest members that it knows."""
        _, applied = self.end_epoch(self.entries)
        return applied if applied.num > self._entered.num else self._entered

    def end_epoch(self, entries: Sequence[Entry]) -> tuple[list[Entry], Members]:
        """Return the entries after the data without those that follow the end of the epoch.

        Also return the members in the state machine after these entries.
        """
        members = self._applied_members
        for place, entry in enumerate(entries):
            for command in entry.commands:
                following = _members_in(command)
                if following is not None and following.num == members.num + 1:
                    members = following
            if entry.index > self.start.index and members.epoch > self.epoch:
                return list(entries[: place + 1]), members
        return list(entries), members


def read_survivor(path: str, log: ILogStore, data: IDataStore) -> Survivor:
    """Read what recovery needs of an open directory. Raises StartRefused."""
    restored = log.restore()
    snapshot = data.snapshot()
    try:
        rows = snapshot.rows(RowKey(MACHINE_SHARD, 0, MEMBERS_SPACE, ""), 1)
        position = Position(snapshot.index, snapshot.term)
    finally:
        snapshot.close()
    found = [
        row.value for row in rows if (row.shard, row.space, row.name) == (MACHINE_SHARD, MEMBERS_SPACE, MEMBERS_ROW)
    ]
    members = parse_members(found[0] or "") if found else Members()
    return Survivor(path, log.identity(), restored, position, members)


class Recovery(NamedTuple):
    """What has to be saved in the log of a directory, in one transaction.

    Attributes:
        survivor: the directory.
        facts, hard_state: for its log.
        entries: to be stored in place of all from the index of the first one on.
        empty_slots: slots that were in none of the directories; only with Paxos.
        identity: of the recovered group.
    """

    survivor: Survivor
    facts: Mapping[str, str]
    hard_state: HardState
    entries: tuple[Entry, ...]
    empty_slots: tuple[int, ...]
    identity: str


def check_survivors(survivors: Sequence[Survivor], again: bool = False) -> None:
    """Check that the directories belong to one group, and that it has lost its majority.

    Args:
        again: the group was recovered from another directory before. So these may be a majority, and their servers may
            have stopped for good.
    Raises:
        StartRefused: one line that says why not.
    """
    first = survivors[0]
    for other in survivors[1:]:
        same = [other.facts[name] == first.facts[name] for name in ("kind", "gid", "consensus")]
        if not all(same) or (other.founders, other.identity) != (first.founders, first.identity):
            raise StartRefused(f"{first.path} and {other.path} belong to different groups")
        if other.node == first.node:
            raise StartRefused(f"{first.path} and {other.path} both belong to node {first.node}")
    excluded = [each.path for each in survivors if each.facts.get(EXCLUDED)]
    if excluded and not again:
        raise StartRefused(
            f"the group was recovered without {excluded[0]}: if this is the better directory, stop the recovered "
            "servers, and add --again"
        )
    members = _most_advanced(survivors).members
    for each in survivors:
        if members.find(each.node) is None:
            raise StartRefused(
                f"{each.path} belongs to node {each.node}, which was removed from the group: leave it out"
            )
    voters = members.incarnations
    found = {each.node for each in survivors if voters.get(each.node) == each.facts["incarnation"]}
    if is_quorum(found, frozenset(voters)) and not again:
        named = f"node {min(found)} is" if len(found) == 1 else f"nodes {', '.join(map(str, sorted(found)))} are"
        raise StartRefused(
            f"{named} a majority of the voters: if these directories are as the servers have left them, start the "
            "servers, and the group serves again. If they are older copies, or the group was recovered from another "
            "directory since, stop its servers, and add --again"
        )


def recover(survivors: Sequence[Survivor], incarnation: str, identity: str) -> Recovery:
    """Return how the group continues with the most advanced directory.

    Args:
        survivors: the directories of one group.
        incarnation: new random id of this directory.
        identity: new random id of the group.
    """
    chosen = _most_advanced(survivors)
    is_paxos, term = chosen.facts["consensus"] == "paxos", max(each.hard_state.term for each in survivors)
    entries, applied = chosen.end_epoch(chosen.entries)
    replaced: tuple[Entry, ...] = ()
    empty: tuple[int, ...] = ()
    if is_paxos:
        term = next_ballot(chosen.node, term)
        combined, empty = _combine_slots(chosen, survivors, term)
        entries, applied = chosen.end_epoch(combined)
        replaced = tuple(entries)
    else:
        term += 1
    index = (entries[-1].index if entries else chosen.position.index) + 1
    known = chosen.members.find(chosen.node)
    survivor = GroupMember(chosen.node, incarnation, "" if known is None else known.endpoint)
    following = chosen.members.recovered(applied.num + 1, survivor, identity, chosen.identity)
    start = format_position(Position(index, term))
    facts = {
        "incarnation": incarnation,
        MEMBERS_FACT: encode_members(following),
        START_FACT: start,
        # It may know a later one, which the lost servers have begun.
        PREVIOUS_START_FACT: start,
        EXCLUDED: "",
        LOST_FACT: msgspec.json.encode([each.endpoint for each in chosen.members.voters if each != known]).decode(),
    }
    # With Paxos, it counts the decided slots, and a member leads only with those up to the start of its epoch.
    hard_state = HardState(term, index if is_paxos else NOBODY)
    end = Entry(index, term, (GROUP_COMMANDS.encode(SetMembers(following)),))
    return Recovery(chosen, facts, hard_state, (*replaced, end), empty, identity)


def save_recovery(log: ILogStore, recovery: Recovery) -> None:
    """Save a recovery in the log of its directory: all of it, or nothing."""
    log.begin_epoch(recovery.facts, recovery.hard_state, recovery.entries[0].index, recovery.entries)


def _most_advanced(survivors: Sequence[Survivor]) -> Survivor:
    """Return the directory with which the group continues.

    With Paxos, a server can have late slots before it has copied the data of all earlier ones. Its directory cannot be
    used if only the data of another one contain these.
    """
    usable = survivors
    if survivors[0].facts["consensus"] == "paxos":
        covered = max(each.position.index for each in survivors)
        usable = [each for each in survivors if _has_slots_up_to(covered, each, survivors)]
    return max(usable, key=_rank)


def _has_slots_up_to(last: int, chosen: Survivor, survivors: Sequence[Survivor]) -> bool:
    """Return whether the slots that the data of ``chosen`` lack up to this one are entries of some directory."""
    found = {entry.index for each in _with_slots_for(chosen, survivors) for entry in each.entries}
    return found.issuperset(range(chosen.position.index + 1, last + 1))


def _with_slots_for(chosen: Survivor, survivors: Sequence[Survivor]) -> Sequence[Survivor]:
    """Return the directories whose slots count if the group continues with this one.

    A server may begin an epoch without all slots of the one before, so a directory of that one counts.
    """
    return [each for each in survivors if chosen.log_epoch - each.log_epoch <= 1]


def _rank(survivor: Survivor) -> tuple[int, int, int]:
    """Return a key by which the most advanced directory is the greatest."""
    last = survivor.last
    if survivor.facts["consensus"] == "paxos":
        # Ballots of single slots say nothing about the others.
        return survivor.log_epoch, survivor.position.index, last.index
    return survivor.log_epoch, last.term, last.index


def _combine_slots(chosen: Survivor, survivors: Sequence[Survivor], ballot: int) -> tuple[list[Entry], tuple[int, ...]]:
    """Return the entries after the data of ``chosen``, without gaps, and the slots that no directory has."""
    accepted: dict[int, Entry] = {}
    decided: set[int] = set()
    for survivor in _with_slots_for(chosen, survivors):
        for entry in survivor.entries:
            known = accepted.get(entry.index)
            if survivor.epoch < chosen.epoch and entry.index > chosen.start.index:
                break  # what follows the end of an epoch is void
            if entry.index <= survivor.hard_state.vote:
                accepted[entry.index] = entry
                decided.add(entry.index)
            elif entry.index not in decided and (known is None or known.term < entry.term):
                accepted[entry.index] = entry
    first, last = chosen.position.index + 1, max(accepted, default=chosen.position.index)
    empty = tuple([index for index in range(first, last + 1) if index not in accepted])
    return [accepted.get(index) or Entry(index, ballot) for index in range(first, last + 1)], empty


def _members_in(command: bytes) -> Members | None:
    """Return the members that a command of the log sets; None if it is another command."""
    try:
        return _MEMBERS.decode(unmarked(command)).members
    except Malformed:
        return None
