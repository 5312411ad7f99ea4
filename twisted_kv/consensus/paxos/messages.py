"""Messages between Paxos nodes, and their codec.

Source: Lamport, Paxos Made Simple §2.2 (phases 1 and 2), §3 (many instances under one leader). Pre-vote, heartbeats and
catching up are additions.
"""

from typing import Final

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import WIRE_BODY_BYTES_MAX
from twisted_kv.consensus.types import Entry, NodeID, Position, WireInt


class _Message(msgspec.Struct, frozen=True, array_like=True):
    sender: NodeID
    to: NodeID
    ballot: WireInt


class PrePromiseRequest(_Message, frozen=True, array_like=True, tag="s?"):
    """Asks whether the receiver would promise ``ballot``, which has not started (a pre-vote)."""


class PrePromiseAnswer(_Message, frozen=True, array_like=True, tag="s"):
    """Answers ``PrePromiseRequest``.

    Attributes:
        ballot: the ballot that the sender has promised.
        requested_ballot: the ballot of the request.
        chosen: the slot up to which all slots are chosen.
    """

    requested_ballot: WireInt
    granted: bool
    chosen: WireInt


class Prepare(_Message, frozen=True, array_like=True, tag="p?"):
    """Phase 1a: asks for a promise of ``ballot`` and for the entries accepted from slot ``first`` on.

    Attributes:
        transfer: whether the leader asked the sender to campaign, so that an active leader is no reason to ignore it.
    """

    first: WireInt
    transfer: bool


class Promise(_Message, frozen=True, array_like=True, tag="p"):
    """Phase 1b: the sender will accept nothing in lower ballots.

    Attributes:
        chosen: the slot up to which all slots are chosen and the sender has their values.
        boundary: the last compacted entry. Slots up to it are chosen, although they are missing from ``entries``.
        part, parts: this message's index, from 0, and the number of messages in this promise.
        entries: the accepted entries, each with its ballot.
        reported: a slot that was reported to the sender as chosen. Its directory may be an older copy without that
            slot.
    """

    chosen: WireInt
    boundary: Position
    part: WireInt
    parts: WireInt
    entries: tuple[Entry, ...]
    reported: WireInt = 0


class Accept(_Message, frozen=True, array_like=True, tag="a"):
    """Phase 2a: asks the receiver to accept ``entries``. All slots up to ``chosen`` are chosen.

    Without entries it only asks what the receiver has saved.
    """

    chosen: WireInt
    entries: tuple[Entry, ...]


class Accepted(_Message, frozen=True, array_like=True, tag="a+"):
    """Phase 2b: the sender has saved these slots.

    Attributes:
        accepted_up_to: the slot up to which the sender has saved all of the leader's proposals.
    """

    slots: tuple[WireInt, ...]
    accepted_up_to: WireInt


class BallotRefused(_Message, frozen=True, array_like=True, tag="n"):
    """The sender has promised ``ballot``, which is higher than the receiver's."""


class Heartbeat(_Message, frozen=True, array_like=True, tag="h"):
    """The leader's heartbeat.

    Attributes:
        round: the newest read round.
        min_needed_slot: the lowest slot that any member still needs.
        last_saved: the highest slot that the receiver has acknowledged in this ballot.
    """

    chosen: WireInt
    round: WireInt
    min_needed_slot: WireInt
    last_saved: WireInt = 0


class HeartbeatAck(_Message, frozen=True, array_like=True, tag="h+"):
    """Answers the heartbeat of ``round``: the sender has promised no higher ballot.

    Attributes:
        accepted_up_to: the slot up to which all of the leader's proposals are accepted, but not necessarily saved.
        compacted_up_to: the last compacted slot.
    """

    round: WireInt
    accepted_up_to: WireInt
    compacted_up_to: WireInt


class TakeOver(_Message, frozen=True, array_like=True, tag="t"):
    """Asks the receiver to campaign immediately, to transfer leadership."""


class ChosenRequest(_Message, frozen=True, array_like=True, tag="c?"):
    """Asks for chosen entries from slot ``first`` on."""

    first: WireInt


class ChosenAnswer(_Message, frozen=True, array_like=True, tag="c"):
    """Carries chosen entries, each with the ballot in which the sender accepted it.

    All slots up to ``chosen`` are chosen.
    """

    chosen: WireInt
    entries: tuple[Entry, ...]


class SlotsCompacted(_Message, frozen=True, array_like=True, tag="f"):
    """The requested slots are compacted up to ``boundary``, so the receiver must fetch a snapshot."""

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
"""The messages that report what the sender has saved, and so must follow the save.

Other messages must follow it only if it contains a new ballot.
"""

MESSAGES: Codec[tuple[Message, ...]] = Codec(tuple[Message, ...], WIRE_BODY_BYTES_MAX)
