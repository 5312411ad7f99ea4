"""Computes how one of two voters would end their epoch and continue alone (replica/membership/pair).

A majority requires both voters, so each voter's log has every entry that was committed in this epoch. The surviving
voter therefore treats its whole log as committed, up to the first gap. No server can have applied an entry after that
gap.
"""

from itertools import takewhile
from typing import NamedTuple

from twisted_kv.consensus.paxos.ballots import next_ballot
from twisted_kv.consensus.types import HardState, Position, Restored
from twisted_kv.replica.membership.recovery import last_entry, until_epoch_ends
from twisted_kv.state_machine.members import GroupMember, Members, Membership


class EpochEnd(NamedTuple):
    """The end of an epoch, as one server proposes it.

    Attributes:
        following: the record of the next epoch.
        last: the (term, index) of the server's last entry before it ended the epoch.
        restored: the server's log in the next epoch.
    """

    following: Membership
    last: tuple[int, int]
    restored: Restored


def end_alone(
    own: GroupMember, members: Members, start: Position, restored: Restored, is_paxos: bool
) -> EpochEnd | None:
    """Return the membership and log with which the voter ``own`` would continue alone, or None if it must not.

    Args:
        members, start: the members of this epoch, and the entry that began it.
        restored: the voter's whole log.
    """
    boundary, hard_state = restored.boundary, restored.hard_state
    numbered = enumerate(restored.entries, boundary.index + 1)
    entries = [entry for _, entry in takewhile(lambda each: each[0] == each[1].index, numbered)]
    # Earlier entries were committed by another majority, perhaps without this server.
    has_start = hard_state.vote >= start.index if is_paxos else start in [Position(e.index, e.term) for e in entries]
    if boundary.index < start.index and not has_start:
        return None
    entries, following = until_epoch_ends(entries, members, start)
    last = end = Position(entries[-1].index, entries[-1].term) if entries else boundary
    if following.epoch == members.epoch:
        (other,) = following.incarnations.keys() - {own.node}
        following = following.without_vote_of(other)
        # The other server may have an entry at this index, but none with this term. Simply adding 1 to the term is
        # unsafe even with Raft: if that server was the only voter of the previous epoch, it may have led in terms that
        # this one has not seen.
        end = Position(last.index + 1, next_ballot(own.node, hard_state.term))
        hard_state, entry = last_entry(following, end, is_paxos)
        entries.append(entry)
    elif own.node not in following.incarnations:
        return None  # the voters of the next epoch may lack the entry that begins it, and could not get it
    elif is_paxos:
        hard_state = HardState(hard_state.term, end.index)
    # If this log contains a change of the voters, the other server may have committed it, so that change ends the
    # epoch.
    record = Membership(following, (end.index, end.term), (end.index, end.term), own.incarnation)
    log = Restored(hard_state, boundary, tuple(entries), unsaved_from=last.index + 1)
    return EpochEnd(record, (last.term, last.index), log)
