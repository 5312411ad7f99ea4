"""Decides whether each shard move is committed or canceled (docs/internals/moving-shards.md).

A source group asks the controllers before it freezes a shard. Until then the move is *open*, and a configuration that
reassigns the shard cancels it. Both decisions are entries in the same log, so exactly one of them wins.

A move can be open only if both groups follow these rules, which they do from feature level 4 on. However,
a group's level is unknown until the group *arrives*, which means that it fetches the configuration in which it joined.
A group at a lower level could not apply a cancellation, so the moves that were canceled before it arrived are hidden
from it.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from twisted_kv.state_machine.claims import LOST, Claims
from twisted_kv.state_machine.configuration import NO_GROUP, Configuration, GroupEntry, ShardOwner, with_holders
from twisted_kv.state_machine.controller_commands import Arrive, CommitMove
from twisted_kv.state_machine.replay.old_levels import cancels_moves

COMMITTED_SPACE: Final = "move"  # shard, or _ALL_SHARDS → the moves up to this configuration are not open
ASKING_SPACE: Final = "asking"  # identity of a group → it asks before it freezes for a move after this configuration
ABANDONED_SPACE: Final = "abandoned"  # identity of a group → the newest configuration when it was abandoned
ARRIVED_SPACE: Final = "arrived"  # gid.joined → the newest configuration when an older group arrived; 0: not older
SPACES: Final = (ABANDONED_SPACE, ARRIVED_SPACE, ASKING_SPACE, COMMITTED_SPACE)
_ALL_SHARDS: Final = "all"


class Moves:
    """Tracks which shard moves can still be canceled, and which groups support cancellation.

    Args:
        claims: the claims, which identify the groups.
        store: called with space, name and text of each changed row.
    """

    def __init__(self, claims: Claims, store: Callable[[str, str, str | None], None]) -> None:
        self._claims = claims
        self._store = store
        self._rows: dict[str, dict[str, int]] = {space: {} for space in SPACES}

    def is_asking(self, identity: str) -> bool:
        """Return whether a group has reported that it asks the controllers before it freezes a shard."""
        return identity in self._rows[ASKING_SPACE]

    def report_asking(self, identity: str, applied: int) -> None:
        """Record that a group asks before freezing a shard for any move after configuration ``applied``."""
        if not self.is_asking(identity):
            self._set(ASKING_SPACE, identity, applied)

    def has_arrived(self, member: GroupEntry | Arrive) -> bool:
        """Return whether a group is recorded as having fetched the configuration in which it joined."""
        return _name_of(member) in self._rows[ARRIVED_SPACE]

    def arrive(self, arrival: Arrive, newest: int) -> None:
        """Record that a group has fetched the configuration in which it joined, unless that is already recorded.

        This fixes which canceled moves ``view`` hides from the group.
        """
        if not self.has_arrived(arrival):
            self._set(ARRIVED_SPACE, _name_of(arrival), 0 if cancels_moves(arrival.level) else newest)

    def view(self, history: Sequence[Configuration], num: int, member: GroupEntry) -> Configuration:
        """Return configuration ``num`` as it must be sent to ``member``.

        If the group arrived below feature level 4, moves to it that were canceled before its arrival are removed.
        """
        configuration, arrived = history[num], self._hidden_until(member)
        if arrived <= num:
            return configuration
        known = history[arrived]
        shards, holders, sources = [*configuration.shards], [*configuration.holders], [*configuration.sources]
        for shard, (holder, source) in enumerate(zip(configuration.holders, configuration.sources, strict=True)):
            if not (holder and source and holder.gid == member.gid):
                continue
            if holder not in _owners(history, known, shard, holder.num):
                shards[shard], holders[shard], sources[shard] = source.gid, source, history[source.num].sources[shard]
        return replace(configuration, shards=tuple(shards), holders=tuple(holders), sources=tuple(sources))

    def is_abandoned(self, identity: str) -> bool:
        """Return whether a group was abandoned."""
        return identity in self._rows[ABANDONED_SPACE]

    def abandon(self, gid: int, joined: int, num: int) -> None:
        """Abandon the group that joined as ``gid`` in configuration ``joined``, by making LOST the gid's owner."""
        identity = self._claims.claim(gid, joined, LOST)
        if identity != LOST:
            self._claims.replace(gid, identity, LOST)
            self._set(ABANDONED_SPACE, identity, num)

    def is_open(self, newest: Configuration, shard: int) -> bool:
        """Return whether the move of a shard to its holder can still be cancelled."""
        holder, source, committed = newest.holders[shard], newest.sources[shard], self._rows[COMMITTED_SPACE]
        # A group that has rejoined takes its own copy back without a freeze.
        if holder is None or source is None or holder.gid == source.gid:
            return False
        asks_after = self._rows[ASKING_SPACE].get(self._identity(source))
        if asks_after is None:
            return False
        if holder.num <= max(asks_after, committed.get(str(shard), 0), committed.get(_ALL_SHARDS, 0)):
            return False
        identity = self._identity(holder)
        # A group that arrived under older controllers is recognized by its reports.
        may_be_older = self._hidden_until(holder) or self._claims.committed(identity) != (0, 0)
        return self.is_asking(identity) or not may_be_older

    def commit(self, history: Sequence[Configuration], move: CommitMove) -> bool:
        """Commit a move unless it was cancelled; return whether its source may hand the shard over."""
        if not 0 <= move.shard < len(history[-1].shards):
            return False
        owners = [*_owners(history, history[-1], move.shard, down_to=move.source_num)]
        kept = [owner.num for owner in owners if self._identity(owner) != LOST]
        if kept[-2:] != [move.destination.num, move.source_num] or move.destination not in owners:
            return False
        earlier = (history[num].holders[move.shard] for num in range(move.source_num + 1, move.destination.num))
        unseen = max(move.source_num, self._hidden_until(move.destination))
        cancelled = (each for each in earlier if each is not None and each.num > unseen)
        if move.is_unconfirmed and any(each.gid == move.destination.gid for each in cancelled):
            return False  # the request may belong to a cancelled move to the same group
        self._mark(str(move.shard), move.destination.num)
        return True

    def commit_all(self, newest: Configuration) -> None:
        """Treat all moves so far as committed: after a recovery, it is unknown what the lost servers have done."""
        self._mark(_ALL_SHARDS, newest.num)

    def settle(self, history: Sequence[Configuration], following: Configuration) -> Configuration:
        """Cancel or commit the move of each shard that the next configuration reassigns. Return that configuration.

        After a cancellation, the holder and the source are as if the move had never been ordered.
        """
        newest, holders, sources = history[-1], [*following.holders], [*following.sources]
        for shard, (before, after) in enumerate(zip(newest.shards, following.shards, strict=True)):
            holder, source, destination = newest.holders[shard], newest.sources[shard], holders[shard]
            if holder is None or source is None or destination is None or (before, holder) == (after, destination):
                continue
            if not self.is_open(newest, shard):
                self._mark(str(shard), holder.num)
                continue
            self._mark(str(shard), source.num)  # the cancelled move may have been ordered below the feature level
            if after == NO_GROUP or (destination.gid, destination.joined) == (source.gid, source.joined):
                holders[shard], sources[shard] = source, history[source.num].sources[shard]
            else:
                sources[shard] = source
        return with_holders(newest, following, holders, sources)

    def rows(self) -> Iterator[tuple[str, str, str]]:
        """Yield space, name and text of all rows."""
        for space, rows in self._rows.items():
            for name in sorted(rows):
                yield space, name, str(rows[name])

    def load(self, space: str, name: str, text: str) -> None:
        """Restore a stored row."""
        self._rows[space][name] = int(text)

    def _identity(self, owner: ShardOwner) -> str:
        return self._claims.identity(owner.gid, owner.joined)

    def _hidden_until(self, member: GroupEntry | ShardOwner) -> int:
        return self._rows[ARRIVED_SPACE].get(_name_of(member), 0)

    def _mark(self, name: str, num: int) -> None:
        if num > self._rows[COMMITTED_SPACE].get(name, 0):
            self._set(COMMITTED_SPACE, name, num)

    def _set(self, space: str, name: str, num: int) -> None:
        self._rows[space][name] = num
        self._store(space, name, str(num))


def _name_of(member: GroupEntry | ShardOwner | Arrive) -> str:
    return f"{member.gid}.{member.joined}"


def _owners(history: Sequence[Configuration], first: Configuration, shard: int, down_to: int) -> Iterator[ShardOwner]:
    """Yield a shard's holders from ``first`` back to configuration ``down_to``, skipping canceled moves."""
    owner = first.holders[shard]
    while owner is not None and owner.num >= down_to:
        yield owner
        owner = history[owner.num].sources[shard]
