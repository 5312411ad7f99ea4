"""Messages between Raft nodes, and their codec.

Source: Raft Figure 2; Ongaro's thesis §9.6 (pre-vote), §3.10 (leadership transfer), §6.4 (ReadIndex).
"""

from typing import Final

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import WIRE_BODY_BYTES_MAX
from twisted_kv.consensus.types import Entry, NodeID, WireInt


class _Message(msgspec.Struct, frozen=True, array_like=True):
    sender: NodeID
    to: NodeID
    term: WireInt


class PreVoteRequest(_Message, frozen=True, array_like=True, tag="pv?"):
    """Asks whether the receiver would vote for the sender in ``term``, which has not started (thesis §9.6)."""

    last_index: WireInt
    last_term: WireInt


class PreVoteAnswer(_Message, frozen=True, array_like=True, tag="pv"):
    """Answers ``PreVoteRequest``.

    Attributes:
        term: the current term of the node that answers.
        requested_term: the term of the request.
    """

    requested_term: WireInt
    granted: bool


class VoteRequest(_Message, frozen=True, array_like=True, tag="v?"):
    """RequestVote.

    Attributes:
        transfer: whether the leader asked the sender to campaign, so that an active leader is no reason to ignore it
            (thesis §3.10).
    """

    last_index: WireInt
    last_term: WireInt
    transfer: bool


class VoteAnswer(_Message, frozen=True, array_like=True, tag="v"):
    """Answers ``VoteRequest`` of the same term."""

    granted: bool


class Append(_Message, frozen=True, array_like=True, tag="a"):
    """AppendEntries: ``entries`` follow (prev_index, prev_term). Without entries it only checks that the logs match."""

    prev_index: WireInt
    prev_term: WireInt
    commit: WireInt
    entries: tuple[Entry, ...]


class AppendAck(_Message, frozen=True, array_like=True, tag="a+"):
    """The sender's log matches the leader's up to ``index`` and is saved."""

    index: WireInt


class AppendRefused(_Message, frozen=True, array_like=True, tag="a-"):
    """The sender's log does not contain (prev_index, prev_term).

    Attributes:
        hint_index, hint_term: the last entry at which the logs may match (§5.3, last part).
    """

    prev_index: WireInt
    hint_index: WireInt
    hint_term: WireInt


class Heartbeat(_Message, frozen=True, array_like=True, tag="h"):
    """Keeps followers from campaigning, and confirms reads.

    Attributes:
        commit: the commit index, but not beyond the last entry known to match.
        round: the newest read round.
        matched, matched_term: the last entry that the receiver has acknowledged in this term. The term is 0 if the
            leader has compacted that entry.
        leader_commit: the leader's commit index.
    """

    commit: WireInt
    round: WireInt
    matched: WireInt = 0
    matched_term: WireInt = 0
    leader_commit: WireInt = 0


class HeartbeatAck(_Message, frozen=True, array_like=True, tag="h+"):
    """Answers the heartbeat of ``round``."""

    round: WireInt


class SnapshotOffer(_Message, frozen=True, array_like=True, tag="s"):
    """The receiver is missing compacted entries, and must fetch a snapshot at (index, boundary_term) or later."""

    index: WireInt
    boundary_term: WireInt


class TimeoutNow(_Message, frozen=True, array_like=True, tag="t"):
    """Asks the receiver to campaign immediately, to transfer leadership (thesis §3.10)."""


class NewerTerm(_Message, frozen=True, array_like=True, tag="n"):
    """Answers a message from an older term with the current one (§5.1)."""


Message = (
    PreVoteRequest
    | PreVoteAnswer
    | VoteRequest
    | VoteAnswer
    | Append
    | AppendAck
    | AppendRefused
    | Heartbeat
    | HeartbeatAck
    | SnapshotOffer
    | TimeoutNow
    | NewerTerm
)

SEND_AFTER_SAVE: Final = frozenset({VoteRequest, VoteAnswer, AppendAck})
"""The messages that report what the sender has saved, and so must follow the save.

Other messages must follow it only if it contains a new term or vote.
"""

MESSAGES: Codec[tuple[Message, ...]] = Codec(tuple[Message, ...], WIRE_BODY_BYTES_MAX)
