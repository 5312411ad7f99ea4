"""Derives events for the console from the differences between two samples of the cluster's status.

A change that is undone between two samples is missed. A gap in the samples is itself recorded as an event.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from twisted_kv.operations.cluster_status.number_ranges import counted, format_ranges
from twisted_kv.operations.cluster_status.report import group_title
from twisted_kv.state_machine.configuration import NO_GROUP
from twisted_kv.web.console_state import Parts

KEPT_MAX: Final = 300
MOVES_SHOWN_MAX: Final = 5
"""The maximum number of (source, destination) pairs listed in a configuration event."""
GAP_SECONDS: Final = 10.0

Event = dict[str, Any]


class Timeline:
    """The most recent events in a cluster."""

    def __init__(self) -> None:
        self._kept: deque[Event] = deque(maxlen=KEPT_MAX)
        self._last: Parts | None = None
        self._last_at = 0.0
        self._leaders: dict[Any, tuple[int | None, int | None]] = {}
        self._moving_since: dict[tuple[int, int], float] = {}

    def events(self) -> list[Event]:
        """Return the events, newest first, with ``at``, ``kind``, ``group`` (None if not specific) and ``text``."""
        return list(self._kept)

    def add_sample(self, parts: Parts, at: float) -> None:
        """Add the events since the previous sample; ``at`` is the time of this one, in seconds since 1970."""
        if self._last is None:
            self._add_event(at, "watch", None, f"this server started watching: {_summary(parts)}")
            self._leaders = {group["group"]: _leader_and_term(group) for group in parts["groups"]}
            self._moving_since = {_move_id(move): at for move in parts["moves"] if move["phase"] == "coming"}
        else:
            if at - self._last_at > GAP_SECONDS:
                seconds = round(at - self._last_at)
                self._add_event(
                    at,
                    "watch",
                    None,
                    f"nobody watched for {_time(seconds)}: the next changes may have happened at any time in between",
                )
            for kind, group, text in self._changes(self._last, parts, at):
                self._add_event(at, kind, group, text)
        self._last, self._last_at = parts, at

    def _add_event(self, at: float, kind: str, group: Any, text: str) -> None:
        self._kept.appendleft({"at": round(at, 1), "kind": kind, "group": group, "text": text})

    def _changes(self, before: Parts, now: Parts, at: float) -> Iterator[tuple[str, Any, str]]:
        yield from _configurations(before["cluster"], now["cluster"])
        yield from self._of_leaders(now["groups"])
        yield from _members(before["groups"], now["groups"])
        silent = {group["group"] for group in now["groups"] if group["up"] == 0}
        yield from self._of_moves(now["moves"], silent, at)

    def _of_leaders(self, groups: Sequence[Mapping[str, Any]]) -> Iterator[tuple[str, Any, str]]:
        for group in groups:
            gid, led = group["group"], _leader_and_term(group)
            if group["up"] == 0:
                continue  # unknown; its members have events of their own
            known = self._leaders.get(gid, led)
            self._leaders[gid] = led
            if known == led:
                continue
            name, (leader, term), (old, old_term) = group_title(gid), led, known
            if leader is None and old is not None:
                yield "leader", gid, f"{name}: no leader; node {old} led in term {old_term}"
            elif leader is not None and leader == old:
                yield "leader", gid, f"{name}: node {leader} leads again, in term {term}"
            elif leader is not None:
                yield "leader", gid, f"{name}: node {leader} leads in term {term}"

    def _of_moves(
        self, moves: Sequence[Mapping[str, Any]], silent: Collection[Any], at: float
    ) -> Iterator[tuple[str, Any, str]]:
        """Yield events for shards that started or finished moving.

        Moves to an unresponsive group may still be running.
        """
        coming = {_move_id(move) for move in moves if move["phase"] == "coming"}
        new = sorted(coming - self._moving_since.keys())
        done = sorted(name for name in self._moving_since.keys() - coming if name[1] not in silent)
        for gid, shards in _by_group(new):
            yield "begin", gid, f"{_shards(shards)} moving to group {gid}"
        for gid, shards in _by_group(done):
            took = _time(round(at - min(self._moving_since[shard, gid] for shard in shards)))
            yield "arrival", gid, f"{_shards(shards)} arrived at group {gid} within {took}"
        for name in done:
            del self._moving_since[name]
        self._moving_since |= dict.fromkeys(new, at)


def _configurations(before: Mapping[str, Any], now: Mapping[str, Any]) -> Iterator[tuple[str, Any, str]]:
    num, old = now["configuration"], before["configuration"]
    if num is None or num == old:
        return
    given: dict[tuple[int, int], list[int]] = {}
    if len(before["shards"]) == len(now["shards"]):
        for shard, (source, destination) in enumerate(zip(before["shards"], now["shards"], strict=True)):
            if source != destination:
                given.setdefault((source, destination), []).append(shard)
    moved = [
        f"{_shards(shards)} from {_owner(source)} to {_owner(destination)}"
        for (source, destination), shards in sorted(given.items())[:MOVES_SHOWN_MAX]
    ]
    if len(given) > MOVES_SHOWN_MAX:
        moved.append(f"and between {len(given) - MOVES_SHOWN_MAX} more pairs")
    yield "configuration", None, f"configuration {num}: {'; '.join(moved) or 'no shard moves'}"


def _members(before: Sequence[Mapping[str, Any]], now: Sequence[Mapping[str, Any]]) -> Iterator[tuple[str, Any, str]]:
    was = {(group["group"], line["endpoint"]): line["role"] for group in before for line in group["members"]}
    for group in now:
        for line in group["members"]:
            gid, endpoint, role = group["group"], line["endpoint"], line["role"]
            old = was.get((gid, endpoint))
            if old is None or old == role or "silent" not in (old, role):
                continue
            says = "does not answer" if role == "silent" else "answers again"
            yield "member", gid, f"{group_title(gid)}: {endpoint} {says}"


def _by_group(names: Iterable[tuple[int, int]]) -> list[tuple[int, list[int]]]:
    by_group: dict[int, list[int]] = {}
    for shard, gid in names:
        by_group.setdefault(gid, []).append(shard)
    return sorted(by_group.items())


def _summary(parts: Parts) -> str:
    num, groups = parts["cluster"]["configuration"], [each for each in parts["groups"] if each["listed"]]
    if num is None:
        return "no controller answers"
    count = sum(group["group"] != "controller" for group in groups)
    return f"configuration {num}, {counted(count, 'group')}"


def _leader_and_term(group: Mapping[str, Any]) -> tuple[int | None, int | None]:
    leader = group["leader"]
    terms = [line["term"] for line in group["members"] if line["role"] == "leader" and line["node"] == leader]
    return leader, terms[0] if terms else None


def _move_id(move: Mapping[str, Any]) -> tuple[int, int]:
    return move["shard"], move["to"]


def _owner(gid: int) -> str:
    return "nobody" if gid == NO_GROUP else f"group {gid}"


def _shards(shards: list[int]) -> str:
    """Return shards as text.

    >>> _shards([3]), _shards([3, 4, 5])
    ('shard 3', '3 shards 3-5')
    """
    return f"shard {shards[0]}" if len(shards) == 1 else f"{len(shards)} shards {format_ranges(shards)}"


def _time(seconds: int) -> str:
    """Return a duration as text.

    >>> _time(5), _time(125), _time(7300)
    ('5 s', '2 min', '2 h')
    """
    if seconds < 120:
        return f"{seconds} s"
    return f"{seconds // 60} min" if seconds < 7200 else f"{seconds // 3600} h"
