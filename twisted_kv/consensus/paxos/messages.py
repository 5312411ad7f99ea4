"""Messages between Paxos nodes, and their codec.

Source: Lamport, Paxos Made Simple §2.2 (phases 1 and 2), §3 (many instances under one leader). Pre-vote, heartbeats and
catching up are additions.
"""

from __future__ import annotations

from typing import Final

import msgspec

from twisted_kv.codec import Codec
from twisted_kv.consensus.types import Entry, NodeID, Position, WireInt
from twisted_kv.constants import WIRE_BODY_BYTES_MAX


class _Message(msgspec.Struct, frozen=True, array_like=True):
    sender: NodeID
    to: NodeID
    ballot: WireInt


class PrePromiseRequest(_Message, frozen=True, array_like=True, tag="s?"):
    """Asks whether the receiver would promise ``ballot``, which has not begun (a pre-vote)."""


class PrePromiseAnswer(_Message, frozen=True, array_like=True, tag="s"):
    """Answers ``PrePromiseRequest``.

    Attributes:
        ballot: the ballot that the sender has promised.
        requested_ballot: the ballot of the request.
        chosen: all slots up to here are chosen.
    """

    requested_ballot: WireInt
    granted: bool
    chosen: WireInt


class Prepare(_Message, frozen=True, array_like=True, tag="p?"):
    """Phase 1a: asks for a promise of ``ballot`` and for the entries accepted from slot ``first`` on.

    Attributes:
        transfer: the leader asked the sender to campaign, so an active leader is no reason to ignore it.
    """

    first: WireInt
    transfer: bool


class Promise(_Message, frozen=True, array_like=True, tag="p"):
    """Phase 1b: the sender accepts nothing in lower ballots.

    Attributes:
        chosen: all slots up to here are chosen, and the sender has their values.
        boundary: last compacted entry. Slots up to it are chosen, although they are missing in ``entries``.
        part, parts: number of this message, from 0, and of all messages of this promise.
        entries: accepted entries, each with its ballot.
        reported: a slot that was chosen, as the sender was told; its directory may be an older copy without it.
    """

    chosen: WireInt
    boundary: Position
    part: WireInt
    parts: WireInt
    entries: tuple[Entry, ...]
    reported: WireInt = 0


class Accept(_Message, frozen=True, array_like=True, tag="a"):
    """Phase 2a: asks to accept ``entries``; all slots up to ``chosen`` are chosen.

    Without entries it only asks what the receiver has saved.
    """

    chosen: WireInt
    entries: tuple[Entry, ...]


class Accepted(_Message, frozen=True, array_like=True, tag="a+"):
    """Phase 2b: the sender has saved these slots.

    Attributes:
        accepted_up_to: it has also saved all that the leader proposed up to here.
    """

    slots: tuple[WireInt, ...]
    accepted_up_to: WireInt


class BallotRefused(_Message, frozen=True, array_like=True, tag="n"):
    """The sender has promised ``ballot``, which is higher than the receiver's."""


class Heartbeat(_Message, frozen=True, array_like=True, tag="h"):
    """Heartbeat of the leader.

    Attributes:
        round: newest round of reads.
        min_needed_slot: no member needs slots below this one.
        last_saved: highest slot that the receiver has acknowledged in this ballot; 0 if the sender is of an earlier
            release.
    """

    chosen: WireInt
    round: WireInt
    min_needed_slot: WireInt
    last_saved: WireInt = 0


class HeartbeatAck(_Message, frozen=True, array_like=True, tag="h+"):
    """Answers the heartbeat of ``round``: the sender has promised no higher ballot.

    Attributes:
        accepted_up_to: all that the leader proposed up to here is accepted, but perhaps not saved.
        compacted_up_to: slots up to here are compacted.
    """

    round: WireInt
    accepted_up_to: WireInt
    compacted_up_to: WireInt


class TakeOver(_Message, frozen=True, array_like=True, tag="t"):
    """Tells the receiver to campaign at once, to transfer leadership."""


class ChosenRequest(_Message, frozen=True, array_like=True, tag="c?"):
    """Asks for chosen entries from slot ``first`` on."""

    first: WireInt


class ChosenAnswer(_Message, frozen=True, array_like=True, tag="c"):
    """Contains chosen entries, each with the ballot in which the sender accepted it. All slots up to ``chosen`` are
    chosen.
    """

    chosen: WireInt
    entries: tuple[Entry, ...]


class SlotsCompacted(_Message, frozen=True, array_like=True, tag="f"):
    """The requested slots are compacted up to ``boundary``: the receiver must fetch a snapshot."""

    boundary: Position


Message = (
    PrePromiseRequest
    | PrePromiseAnswer
    | Prepare
    | Promise
    | Accept
    | Accepted
    | BallotRefused
    | Heartbeat
    | HeartbeatAck
    | TakeOver
    | ChosenRequest
    | ChosenAnswer
    | SlotsCompacted
)

SEND_AFTER_SAVE: Final = frozenset({Prepare, Promise, Accepted})
"""Messages about what the sender has saved, so they must follow the save. Others must do so only if it contains a new
ballot.
"""

MESSAGES: Codec[tuple[Message, ...]] = Codec(tuple[Message, ...], WIRE_BODY_BYTES_MAX)
