"""Computes how a single surviving server continues the log of a group that has lost its majority.

With Raft, the log with the highest last term, and then the highest index, contains every entry that any of the
surviving directories knows to be committed (Raft §5.4.1). With Paxos, a log slot may have been decided by one surviving
server together with lost servers. The directories are therefore combined like the promises of phase 1: the accepted
value with the highest ballot is the only one that can have been decided (Lamport, Paxos Made Simple §2.2).

The recovered group gets a new identity. Otherwise the controllers could not distinguish it from lost servers that
return. Both groups would fetch the same shards, and the first to finish would cause the source to delete a shard that
the other still needs.

The lost servers may have advanced their counters further than the survivors know. So epochs, revisions, session
numbers, the numbers in change logs and the versions of the controllers' lists all jump ahead. Otherwise a client's
condition could match a write that the client never read.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.consensus.paxos.ballots import next_ballot
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import NOBODY, Entry, HardState, NodeID, Position, Restored
from twisted_kv.errors import LEAVE_OUT_ADVICE, StartRefused
from twisted_kv.interfaces import IDataStore, ILogStore
from twisted_kv.replica.membership.fencing import EXCLUDED_FACT, OUTDATED_FACT
from twisted_kv.replica.membership.lost_servers import LOST_FACT
from twisted_kv.state_machine.commands import GROUP_COMMANDS, SetMembers
from twisted_kv.state_machine.members import GroupMember, Members, Membership, Relation, read_membership
from twisted_kv.state_machine.replay.old_commands import unmarked

_MEMBERS: Codec[SetMembers] = Codec(SetMembers)


class Survivor:
    """The contents of one surviving directory.

    Args:
        path: its path, for error messages.
        facts: the named values in the directory's log file, which identify the directory and its group.
        restored: its log.
        position: the last log entry that its data file contains.

    Attributes:
        node, hard_state: the node number and hard state from its log file.
        epoch, start: the last epoch that it has entered, and the entry that began it.
        starts: the entry that began each epoch that its record mentions.
        entries: its entries after ``position``, in ascending order, up to the end of the epoch.
        last: the index and term of its last entry.
        members: the members after these entries are applied.

    Raises:
        StartRefused: no group can continue with this directory.
    """

    def __init__(self, path: str, facts: Mapping[str, str], restored: Restored, position: Position) -> None:
        membership = read_membership(facts)
        if membership is None:
            raise StartRefused(f"{path} never belonged to a group: {LEAVE_OUT_ADVICE}")
        if OUTDATED_FACT in facts:
            raise StartRefused(
                f"{path} is an older copy, which lacks log entries that its server had acknowledged: {LEAVE_OUT_ADVICE}"
            )
        self.path, self.facts, self.position, self.hard_state = path, facts, position, restored.hard_state
        self.node: NodeID = int(facts["node"])
        self._recorded, self.start = membership.members, Position(*membership.start)
        self.epoch = self._recorded.epoch
        self.starts = {self.epoch: self.start}
        if membership.previous_start != membership.start:
            self.starts[self.epoch - 1] = Position(*membership.previous_start)
        self.entries, self.members = self.end_epoch([each for each in restored.entries if each.index > position.index])
        self.last = Position(self.entries[-1].index, self.entries[-1].term) if self.entries else position

    def has_entry(self, start: Position) -> bool:
        """Return whether this directory has the entry that began an epoch. If not, it lacks entries that others have.

        With Raft, an uncommitted entry of an earlier leader may occupy that index instead.
        """
        is_raft = self.facts["consensus"] == "raft"
        is_other = any(entry.index == start.index and entry.term != start.term for entry in self.entries)
        return self.last.index >= start.index and not (is_raft and is_other)

    def log_epoch(self, survivors: Sequence[Survivor]) -> int:
        """Return the epoch of this directory's last log entry, as far as it can be determined from ``survivors``.

        This can be earlier than ``epoch``, because the membership record may be ahead of the log.
        """
        starts = {epoch: start for each in survivors for epoch, start in each.starts.items() if epoch <= self.epoch}
        begun = [epoch for epoch, start in starts.items() if self.has_entry(start)]
        logged = [members.epoch for entry in self.entries[:-1] for members in _members_in(entry)]
        return min(self.epoch, max([0, *begun, *logged]))

    def end_epoch(self, entries: Sequence[Entry]) -> tuple[list[Entry], Members]:
        """Return the entries up to the end of this directory's epoch, and the members after them."""
        return until_epoch_ends(entries, self._recorded, self.start)


def until_epoch_ends(entries: Sequence[Entry], recorded: Members, start: Position) -> tuple[list[Entry], Members]:
    """Return the entries up to the end of an epoch, and the members after them.

    Args:
        recorded, start: members of this epoch, and the entry that began it.
    """
    members = recorded
    for position, entry in enumerate(entries):
        for proposed in _members_in(entry) if entry.index > start.index else ():
            members = members.followed_by(proposed) or members
        if members.epoch > recorded.epoch:
            return list(entries[: position + 1]), members
    return list(entries), members


def read_survivor(path: str, log: ILogStore, data: IDataStore) -> Survivor:
    """Read the data that a recovery needs from an open directory. Raise StartRefused if it is unusable."""
    return Survivor(path, log.identity(), log.restore(), Position(*data.position()))


class Recovery(NamedTuple):
    """The changes to a directory's log that recover a group. They are saved in one transaction.

    Attributes:
        survivor: the directory.
        facts, hard_state: the new facts and hard state of its log.
        entries: the entries that replace its log from their first index on.
        empty_slots: slots that were in none of the directories; only with Paxos. The log ends before the first.
        identity: the identity of the recovered group.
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
        again: whether the group was already recovered from another directory. If so, these directories may be a
            majority, and their servers may have stopped permanently.
    Raises:
        StartRefused: the group cannot be recovered from them, or does not need to be.
    """
    first = survivors[0]
    for other in survivors[1:]:
        same = [other.facts[name] == first.facts[name] for name in ("kind", "gid", "consensus")]
        relation = first.members.relation_of(other.members)
        if not all(same) or relation is Relation.OTHER:
            raise StartRefused(f"{first.path} and {other.path} belong to different groups: recover one group at a time")
        if relation is not Relation.SAME:
            later = other if relation is Relation.SUCCESSOR else first
            raise StartRefused(f"{later.path} was recovered already: start its server, or leave it out and add --again")
        if other.node == first.node:
            raise StartRefused(
                f"{first.path} and {other.path} both belong to node {first.node}: give only the newer one"
            )
    excluded = [each.path for each in survivors if each.facts.get(EXCLUDED_FACT)]
    if excluded and not again:
        raise StartRefused(
            f"the group was recovered without {excluded[0]}: if this is the better directory, stop the recovered "
            "servers, and add --again"
        )
    members = _most_advanced(survivors).members
    for each in survivors:
        if members.find(each.node) is None:
            raise StartRefused(
                f"{each.path} belongs to node {each.node}, which was removed from the group: {LEAVE_OUT_ADVICE}"
            )
    voters = members.incarnations
    found = {each.node for each in survivors if voters.get(each.node) == each.facts["incarnation"]}
    if is_quorum(found, frozenset(voters)) and not again:
        if members.former_identities and len(voters) == 1:
            raise StartRefused(
                f"{_most_advanced(survivors).path} was recovered already: start its server; a group then needs "
                "twisted-kv readdress. If this is an older copy, add --again"
            )
        named = f"node {min(found)} is" if len(found) == 1 else f"nodes {', '.join(map(str, sorted(found)))} are"
        raise StartRefused(
            f"{named} a majority of the voters: if these directories are as the servers have left them, start the "
            "servers, and the group serves again. If they are older copies, or the group was recovered from another "
            "directory since, stop its servers, and add --again"
        )


class SurvivingLog(NamedTuple):
    """The most advanced directory of a group, the entries that follow its checkpoint, and the members after them.

    ``empty_slots`` is as in Recovery.
    """

    survivor: Survivor
    entries: Sequence[Entry]
    members: Members
    empty_slots: tuple[int, ...] = ()


def surviving_log(survivors: Sequence[Survivor]) -> SurvivingLog:
    """Return the log that the directories of one group have together."""
    chosen = _most_advanced(survivors)
    if chosen.facts["consensus"] != "paxos":
        return SurvivingLog(chosen, chosen.entries, chosen.members)
    combined, empty = _combine_slots(chosen, survivors)
    return SurvivingLog(chosen, *chosen.end_epoch(combined), empty)


def recover(survivors: Sequence[Survivor], incarnation: str, identity: str) -> Recovery:
    """Return the log changes that make the most advanced directory the only voter of the recovered group.

    Args:
        survivors: the directories of one group.
        incarnation: new random id of this directory.
        identity: new random id of the group.
    """
    chosen, entries, members, empty = surviving_log(survivors)
    is_paxos, term = chosen.facts["consensus"] == "paxos", max(each.hard_state.term for each in survivors)
    replaced: tuple[Entry, ...] = ()
    if is_paxos:
        term = next_ballot(chosen.node, term)
        replaced = tuple(entries)
    else:
        term += 1
    index = (entries[-1].index if entries else chosen.position.index) + 1
    known = members.find(chosen.node)
    voter = GroupMember(chosen.node, incarnation, known.endpoint if known else "")
    following = members.recovered(voter, identity, index - 1)
    start = chosen.start
    if index <= start.index or any(entry.index == start.index and entry.term < start.term for entry in entries):
        # The directory has the record of its epoch but not the first entry, like the member of a pair whose peer
        # continued alone.
        following = msgspec.structs.replace(following, former_epochs=(*members.former_epochs, chosen.epoch - 1))
    facts = {
        **Membership(following, (index, term), (index, term)).facts,
        "incarnation": incarnation,
        EXCLUDED_FACT: "",
        LOST_FACT: msgspec.json.encode([each.endpoint for each in members.voters if each != known]).decode(),
    }
    hard_state, end = last_entry(following, Position(index, term), is_paxos)
    return Recovery(chosen, facts, hard_state, (*replaced, end), empty, identity)


def last_entry(following: Members, start: Position, is_paxos: bool) -> tuple[HardState, Entry]:
    """Return the hard state and the log entry with which a single server ends an epoch, in a new term."""
    # With Paxos, the vote field counts the decided slots. A member can lead only if these reach the start of its epoch.
    hard_state = HardState(start.term, start.index if is_paxos else NOBODY)
    return hard_state, Entry(start.index, start.term, (GROUP_COMMANDS.encode(SetMembers(following)),))


def save_recovery(log: ILogStore, recovery: Recovery) -> None:
    """Atomically save a recovery in its directory's log."""
    log.begin_epoch(recovery.facts, recovery.hard_state, recovery.entries[0].index, recovery.entries)


def _most_advanced(survivors: Sequence[Survivor]) -> Survivor:
    """Return the directory with which the group continues.

    With Paxos, a server can have later slots while it lacks earlier ones. Its directory cannot be used if the missing
    slots survive only in another directory's data file.
    """
    usable = survivors
    if survivors[0].facts["consensus"] == "paxos":
        covered = max(each.position.index for each in survivors)
        usable = [each for each in survivors if _has_slots_up_to(covered, each, survivors)]
    return max(usable, key=lambda each: (each.log_epoch(survivors), *_rank(each)))


def _has_slots_up_to(last: int, chosen: Survivor, survivors: Sequence[Survivor]) -> bool:
    """Return whether the logs together contain every slot from the end of ``chosen``'s data up to ``last``."""
    found = {entry.index for each in _with_slots_for(chosen, survivors) for entry in each.entries}
    return found.issuperset(range(chosen.position.index + 1, last + 1))


def _with_slots_for(chosen: Survivor, survivors: Sequence[Survivor]) -> Sequence[Survivor]:
    """Return the directories whose Paxos slots are used if the group continues with ``chosen``.

    A server may begin an epoch without all the slots of the previous epoch, so directories that are still in the
    previous epoch are included.
    """
    epoch = chosen.log_epoch(survivors)
    return [each for each in survivors if epoch - each.log_epoch(survivors) <= 1]


def _rank(survivor: Survivor) -> tuple[int, int]:
    """Return a sort key that is greatest for the most advanced directory of an epoch."""
    last = survivor.last
    if survivor.facts["consensus"] == "paxos":
        # Ballots of single slots say nothing about the others.
        return survivor.position.index, last.index
    return last.term, last.index


def _combine_slots(chosen: Survivor, survivors: Sequence[Survivor]) -> tuple[list[Entry], tuple[int, ...]]:
    """Return the entries after the data of ``chosen`` up to the first gap, and the slots that no directory has.

    An entry after a gap is discarded. Without the missing one, it could have another result than its client was told.
    """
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
    return [accepted[index] for index in range(first, min(empty, default=last + 1))], empty


def _members_in(entry: Entry) -> Iterator[Members]:
    """Yield the members that the commands of an entry set."""
    for command in entry.commands:
        with suppress(Malformed):  # it is another command
            yield _MEMBERS.decode(unmarked(command)).members
