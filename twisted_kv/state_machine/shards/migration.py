"""The state machine of one shard copy while shards move between groups: states, events and the table of transitions.

A copy is identified by (shard, num): ``num`` is the number of the configuration that gave the shard to the group. So a
late message about an older copy cannot affect a shard that the group has regained since. A configuration that
contradicts the state of a copy has no transition and must be refused.

In a normal move, the two copies go through these states:

    source:       Serving -Lost-> Handing -Frozen-> Leaving -Released-> Absent
    destination:  Absent -Gained-> Pulling -ChunkReceived-> Pulling -LastChunkReceived-> Serving

``TRANSITIONS`` is indexed by the type of the state, so it does not show two flags that divide a state in two.
``ShardMoves`` (state_machine/group/shard_moves) sets both, outside the table:

- ``Leaving.is_offered`` marks a copy that is not served but not frozen either, so its move can still be canceled. From
  feature level 4 on, it is set when a configuration gives away a copy that was not being served, and when a recovery
  stops a Handing copy. An offered copy ignores Released. Frozen clears the flag.
- ``Pulling.is_rescue`` marks a copy whose source was abandoned, and which receives an older copy of the shard, or an
  empty one, instead. The switch is not an event: an Install with a ``rescue`` discards the rows received so far and
  replaces the source in the Pulling state. Its chunk then goes through the table as usual. After the last chunk, the
  shard's history is discarded, because watches may have seen writes that are now lost.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, Literal

import msgspec

from twisted_kv.common.constants import ROWS_CHUNK_BYTES
from twisted_kv.state_machine.configuration import NO_GROUP, Configuration, ShardOwner
from twisted_kv.state_machine.rows import BEGINNING, Cursor

ROUNDS_MAX: Final = 64
ROUNDS_PER_CHUNK: Final = 4
"""A source must freeze its shard after ``ROUNDS_MAX`` chunks of changes, plus ``ROUNDS_PER_CHUNK`` for each chunk of
the whole copy. Otherwise a load that changes rows faster than they are copied would delay the move forever."""

# ── states ─────────────────────────────────────────────────────────────────────────────────────────


class Absent(msgspec.Struct, frozen=True, tag="absent", tag_field="phase"):
    """The group has no copy."""


class Pulling(msgspec.Struct, frozen=True, tag="pulling", tag_field="phase"):
    """The state of the destination while it copies a shard's rows from the source group. The shard is not served here.

    Attributes:
        source: the group that has the data, in its copy (shard, source.num).
        endpoints: the last known endpoints of that group.
        chunk: number of the next chunk, from 0.
        cursor: how far the rows are copied.
        caught_up: whether the source had no more rows after the last chunk.
        rounds: chunks received since all rows were copied once.
        total_bytes: size of all keys and values of the copy, as reported with the last chunk.
        is_rescue: True if ``source`` stands in for an abandoned group; otherwise unset, so that it is not stored.
    """

    source: ShardOwner
    endpoints: tuple[str, ...]
    chunk: int = 0
    cursor: Cursor = BEGINNING
    caught_up: bool = msgspec.field(default=False, name="level")
    rounds: int = 0
    total_bytes: int = 0
    is_rescue: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def needs_freeze(self) -> bool:
        """Whether the source must stop serving the shard now, because all rows are copied or they change too fast."""
        rounds_max = ROUNDS_MAX + ROUNDS_PER_CHUNK * self.total_bytes // ROWS_CHUNK_BYTES
        return self.cursor.walked and (self.caught_up or self.rounds >= rounds_max)


class Serving(msgspec.Struct, frozen=True, tag="serving", tag_field="phase"):
    """The group owns the shard and has all rows."""


class Handing(msgspec.Struct, frozen=True, tag="handing", tag_field="phase"):
    """The state of the source while the group ``destination`` copies the shard. The shard is still served here."""

    destination: ShardOwner = msgspec.field(name="taker")


class Leaving(msgspec.Struct, frozen=True, tag="leaving", tag_field="phase", omit_defaults=True):
    """The state of the source after it has stopped serving the shard, until ``destination`` has stored all rows.

    ``is_offered`` means that the shard stopped being served without a freeze, so the move may still be canceled. That
    happens if the shard was already unserved when the move began, or if its group was recovered.
    """

    destination: ShardOwner = msgspec.field(name="taker")
    is_offered: bool = False


class Parked(msgspec.Struct, frozen=True, tag="parked", tag_field="phase"):
    """The shard has no owner, because the last group has left. Its data is kept until it is assigned to a group."""


State = Absent | Pulling | Serving | Handing | Leaving | Parked

SERVED_STATES: Final = frozenset((Serving, Handing))
BLOCKING_STATES: Final = frozenset((Pulling, Handing))
"""Below feature level 4, these states block every configuration; from then on, see ``event_in_move``."""


def is_frozen(state: State) -> bool:
    """Return whether a copy will never change or be served again, so that its last rows may be sent."""
    return isinstance(state, Leaving) and not state.is_offered


# ── events ─────────────────────────────────────────────────────────────────────────────────────────


class StartedEmpty(msgspec.Struct, frozen=True):
    """A configuration gives the shard to this group, and no group ever owned it."""

    num: int


class Gained(msgspec.Struct, frozen=True):
    """A configuration gives the shard to this group, and the data is in the group ``source``."""

    num: int
    source: ShardOwner
    endpoints: tuple[str, ...]


class Regained(msgspec.Struct, frozen=True):
    """Configuration ``num`` assigns the shard to this group, which already has its data."""

    num: int


class Lost(msgspec.Struct, frozen=True):
    """A configuration gives the shard to another group."""

    destination: ShardOwner


class Unowned(msgspec.Struct, frozen=True):
    """A configuration gives the shard to no group."""


class Cancelled(msgspec.Struct, frozen=True):
    """A configuration cancels the move to this group."""


class ChunkReceived(msgspec.Struct, frozen=True):
    """A chunk of rows was received that is not the last. Fields as in Install."""

    chunk: int
    cursor: Cursor
    caught_up: bool
    total_bytes: int


class LastChunkReceived(msgspec.Struct, frozen=True):
    """The last chunk of rows was received."""

    chunk: int


class Frozen(msgspec.Struct, frozen=True):
    """The move is committed, so the source permanently stops serving the shard.

    If ``destination`` is given, it may replace a destination that was abandoned.
    """

    destination: ShardOwner | None = None


class Released(msgspec.Struct, frozen=True):
    """The destination has stored all rows, so the copy can be deleted."""


Event = (
    StartedEmpty
    | Gained
    | Regained
    | Lost
    | Unowned
    | Cancelled
    | ChunkReceived
    | LastChunkReceived
    | Frozen
    | Released
)

EVENTS: Final[tuple[type[Event], ...]] = (
    StartedEmpty,
    Gained,
    Regained,
    Lost,
    Unowned,
    Cancelled,
    ChunkReceived,
    LastChunkReceived,
    Frozen,
    Released,
)


def event_for(configuration: Configuration, shard: int, ours: bool, num: int, state: State) -> Event:
    """Return the event that a new configuration causes for one shard.

    To decide whether this group already has the data, the configuration number of its copy is compared. The gid and the
    address are never used for this.

    Args:
        ours: whether the configuration gives the shard to this group, and not to other servers with the same gid.
        num: number of the copy in this group, 0 if there is none.
        state: state of that copy, which is not moving.
    """
    holder, source = configuration.holders[shard], configuration.sources[shard]
    if not ours:
        if configuration.shards[shard] == NO_GROUP:
            return Unowned()
        assert holder is not None, "an owned shard has a holder"
        return Lost(holder)
    assert holder is not None, "an owned shard has a holder"
    # The second case: this group left and joined again, so it is a new member, and its copy gets a new number.
    if num == holder.num or (isinstance(state, Parked) and source is not None and num == source.num):
        return Regained(holder.num)
    if holder.num != configuration.num:
        return Regained(holder.num)  # an earlier configuration gave it the shard; without a copy the event is refused
    if source is None:
        return StartedEmpty(holder.num)
    return Gained(holder.num, source, configuration.endpoints_of(source))


def event_in_move(
    configuration: Configuration, shard: int, ours: bool, num: int, state: Pulling | Handing | Leaving
) -> Event | Literal["continues", "blocks"]:
    """Return the event that a new configuration causes for a moving shard. The arguments are as for ``event_for``.

    The result is "continues" if the move is unaffected. It is "blocks" if the configuration treats the move as
    committed, in which case the move must end first, so that a shard never takes part in two moves at once.

    A canceled move is recognized by the configuration referring to the source's copy, but not to the destination's.
    """
    holder, source = configuration.holders[shard], configuration.sources[shard]
    assert holder is not None, "a moving shard has a holder"
    is_source = source is not None and source.num == num
    if isinstance(state, Pulling):
        if holder.num != num and not is_source:
            return Cancelled()
        return "continues" if ours and holder.num == num else "blocks"
    if holder.num == num or (is_source and holder.num > state.destination.num):
        return event_for(configuration, shard, ours, num, Parked())
    if isinstance(state, Leaving):
        return Frozen() if state.is_offered and holder != state.destination else "continues"
    return "continues" if holder == state.destination and configuration.shards[shard] != NO_GROUP else "blocks"


def next_state(state: State, event: Event) -> State | None:
    """Return the state after an event: the same object if nothing changes, None if the event contradicts the state."""
    rule = TRANSITIONS[type(state), type(event)]
    successor: State | None = rule(state, event) if rule is not None else None
    return successor


# ── the table ──────────────────────────────────────────────────────────────────────────────────────

_Transition = Callable[[Any, Any], State]


def _unchanged(state: State, event: Event) -> State:
    return state


def _to_serving(state: State, event: Event) -> State:
    return Serving()


def _to_parked(state: State, event: Event) -> State:
    return Parked()


def _to_pulling(state: Absent, event: Gained) -> State:
    return Pulling(event.source, event.endpoints)


def _to_handing(state: Serving | Handing, event: Lost) -> State:
    return Handing(event.destination)


def _to_leaving(state: Parked | Leaving, event: Lost) -> State:
    return Leaving(event.destination)


def _freeze(state: Handing | Leaving, event: Frozen) -> State:
    frozen = Leaving(event.destination or state.destination)
    return state if frozen == state else frozen


def _to_absent(state: State, event: Event) -> State:
    return Absent()


def _release(state: Leaving, event: Released) -> State:
    """Delete a frozen copy, but keep a copy whose move can still be canceled (``is_offered``).

    A recovered group can be asked to delete a copy that its lost servers handed over in a later move. The group still
    needs the copy for the configurations in between, which may cancel the current move.
    """
    return Absent() if is_frozen(state) else state


def _next_chunk(state: Pulling, event: ChunkReceived) -> State:
    if event.chunk != state.chunk:
        return state
    rounds = state.rounds + state.cursor.walked
    progress = (state.chunk + 1, event.cursor, event.caught_up, rounds, event.total_bytes)
    return Pulling(state.source, state.endpoints, *progress, state.is_rescue)


def _last_chunk(state: Pulling, event: LastChunkReceived) -> State:
    return state if event.chunk != state.chunk else Serving()


# None: the event contradicts the state. The module's docstring explains is_offered and is_rescue.
TRANSITIONS: Final[Mapping[tuple[type[State], type[Event]], _Transition | None]] = {
    (Absent, StartedEmpty): _to_serving,
    (Absent, Gained): _to_pulling,
    (Absent, Regained): None,
    (Absent, Lost): _unchanged,
    (Absent, Unowned): _unchanged,
    (Absent, Cancelled): None,
    (Absent, ChunkReceived): _unchanged,
    (Absent, LastChunkReceived): _unchanged,
    (Absent, Frozen): _unchanged,
    (Absent, Released): _unchanged,
    (Pulling, StartedEmpty): None,
    (Pulling, Gained): None,
    (Pulling, Regained): None,
    (Pulling, Lost): None,
    (Pulling, Unowned): None,
    (Pulling, Cancelled): _to_absent,
    (Pulling, ChunkReceived): _next_chunk,
    (Pulling, LastChunkReceived): _last_chunk,
    (Pulling, Frozen): _unchanged,
    (Pulling, Released): _unchanged,
    (Serving, StartedEmpty): None,
    (Serving, Gained): None,
    (Serving, Regained): _unchanged,
    (Serving, Lost): _to_handing,
    (Serving, Unowned): _to_parked,
    (Serving, Cancelled): None,
    (Serving, ChunkReceived): _unchanged,
    (Serving, LastChunkReceived): _unchanged,
    (Serving, Frozen): _unchanged,
    (Serving, Released): _unchanged,
    (Handing, StartedEmpty): None,
    (Handing, Gained): None,
    (Handing, Regained): _to_serving,
    (Handing, Lost): _to_handing,
    (Handing, Unowned): _to_parked,
    (Handing, Cancelled): None,
    (Handing, ChunkReceived): _unchanged,
    (Handing, LastChunkReceived): _unchanged,
    (Handing, Frozen): _freeze,
    (Handing, Released): _unchanged,
    # Only a cancellation affects a LEAVING copy. If the shard comes back after its move, it becomes another copy.
    (Leaving, StartedEmpty): None,
    (Leaving, Gained): None,
    (Leaving, Regained): _to_serving,
    (Leaving, Lost): _to_leaving,
    (Leaving, Unowned): _to_parked,
    (Leaving, Cancelled): None,
    (Leaving, ChunkReceived): _unchanged,
    (Leaving, LastChunkReceived): _unchanged,
    (Leaving, Frozen): _freeze,
    (Leaving, Released): _release,
    (Parked, StartedEmpty): None,
    (Parked, Gained): None,
    (Parked, Regained): _to_serving,
    (Parked, Lost): _to_leaving,
    (Parked, Unowned): _unchanged,
    (Parked, Cancelled): None,
    (Parked, ChunkReceived): _unchanged,
    (Parked, LastChunkReceived): _unchanged,
    (Parked, Frozen): _unchanged,
    (Parked, Released): _unchanged,
}


class CopyRow(msgspec.Struct, frozen=True):
    """The stored JSON record of a shard copy: its configuration number, its state and its revision.

    ``twisted-kv backup`` reads these records too, including those from older servers, which may omit the revision or
    the state.
    """

    num: int
    state: State = Serving()
    revision: int = 0


COPY_ROWS: Final = msgspec.json.Decoder(CopyRow)
