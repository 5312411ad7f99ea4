"""Checks whether a history of client calls is linearizable, with one register per key as the model.

A history is linearizable if its calls on each key are (Herlihy and Wing, 1990, theorem 1), so each key is checked
separately. The search follows Wing and Gong (1993), with the memoization of Lowe (2017). It places one call at a time,
skips calls that were invoked after an unplaced call returned, and never visits the same set of calls with the same
value twice. A call of unknown outcome has no return: it can come anywhere after its invocation, or not at all.

If the limit of steps is reached, the verdict is UNDECIDED, which does not count as OK.
"""

import enum
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, assert_never

import msgspec

from twisted_kv.simulation.checkers.history import NEVER, CallHistory, RecordedCall

STEPS_MAX: Final = 2_000_000
UNOBSERVED: Final = "\0 a value that no client has observed"

Value = str | None
"""The value of a register, or None if the key is missing."""


class Verdict(enum.Enum):
    """Result of checking the calls on one key."""

    OK = "ok"
    VIOLATION = "violation"
    UNDECIDED = "undecided"


class Finding(msgspec.Struct, frozen=True):
    """The result of the linearizability check for one key.

    Attributes:
        reason: why it is not OK.
        steps: steps of the search.
        at: virtual seconds of the call that shows the violation, if there is one.
    """

    key: str
    verdict: Verdict
    reason: str
    steps: int
    at: float | None = None


def findings(history: CallHistory, steps_max: int = STEPS_MAX) -> list[Finding]:
    """Return the findings for all keys that are not OK. The list is empty if the history is linearizable."""
    histories = sorted([*history.by_key().items(), *history.before_losses.items()])
    findings = (check_key(key, calls, steps_max) for key, calls in histories)
    return [finding for finding in findings if finding.verdict is not Verdict.OK]


def check_key(key: str, calls: Sequence[RecordedCall], steps_max: int = STEPS_MAX) -> Finding:
    """Check the calls on one key.

    Args:
        calls: all calls on this key that may have taken effect, of known and unknown outcome.
        steps_max: limit of the search.
    """
    relevant = without_unobserved_writes(call for call in calls if call.known or call.verb != "get")
    reason, at = check_prefixes(relevant)
    if reason:
        return Finding(key, Verdict.VIOLATION, reason, 0, at)
    return _search(key, relevant, steps_max)


def step(value: Value, call: RecordedCall) -> tuple[bool, Value]:
    """Apply one call to the register. Return whether the client's result was correct, and the register's new value."""
    match call.verb:
        case "get":
            return call.result == value, value
        case "put":
            return True, call.argument
        case "append":
            return True, (value or "") + (call.argument or "")
        case "delete":
            return not call.known or call.result == (value is not None), None
        case "put_hash":
            previous = value or ""
            return not call.known or call.result == previous, fnv1a((previous + (call.argument or "")).encode())
        case unknown:
            assert_never(unknown)


def without_unobserved_writes(calls: Iterable[RecordedCall]) -> list[RecordedCall]:
    """Return the calls without the writes of unknown outcome that no client can have observed.

    If such a write is part of a valid order, no read comes between it and the next write that replaces the value,
    because the read would contain its argument. So the order is also valid without it. This does not hold if the key
    was deleted, because a delete returns whether there was a value, or hashed with unknown outcome, because a hash
    depends on the value without containing it. In these cases all calls are kept.
    """
    kept = list(calls)
    if any((call.verb == "delete" and call.known) or (call.verb == "put_hash" and not call.known) for call in kept):
        return kept
    seen = "\n".join({call.result for call in kept if isinstance(call.result, str)})
    return [call for call in kept if call.known or not call.argument or call.argument in seen or call.verb == "delete"]


def check_prefixes(calls: Sequence[RecordedCall]) -> tuple[str, float | None]:
    """Check the reads of an append-only key. Return a violation and its time, or ("", None) if there is none.

    These conditions are necessary, cheap to check, and give readable messages: of two reads the shorter is a prefix of
    the longer, and no read is shorter than one that had returned before it was invoked.
    """
    if any(call.verb not in ("append", "get") for call in calls):
        return "", None
    reads = [call for call in calls if call.verb == "get"]
    for shorter, longer in pairwise(sorted(reads, key=lambda read: len(_text(read)))):
        if not _text(longer).startswith(_text(shorter)):
            reason = f"the reads {_short(_text(shorter))} and {_short(_text(longer))} have no common order of appends"
            return reason, max(shorter.at, longer.at)
    returned = sorted(reads, key=lambda read: read.returned)
    longest: RecordedCall | None = None
    for read in reads:  # sorted by invocation
        while returned and returned[0].returned < read.invoked:
            earlier = returned.pop(0)
            if longest is None or len(_text(earlier)) > len(_text(longest)):
                longest = earlier
        if longest is not None and len(_text(read)) < len(_text(longest)):
            return f"stale read: {_short(_text(read))} by {read.client}, after {_short(_text(longest))}", read.at
    return "", None


def fnv1a(octets: bytes) -> str:
    """Return what put_hash stores: the 32-bit FNV-1a hash as an unsigned decimal number.

    >>> fnv1a(b"")
    '2166136261'
    """
    digest = 2166136261
    for byte in octets:
        digest = (digest ^ byte) * 16777619 & 0xFFFFFFFF
    return str(digest)


def _search(key: str, calls: Sequence[RecordedCall], steps_max: int) -> Finding:
    """Search depth first for a valid order, without recursion. Calls of unknown outcome are tried last."""
    timeline = _Timeline(calls)
    observed = _ObservableValues(calls)
    to_place = sum(1 for call in calls if call.known)
    tried = _Memo()
    path = [_SearchNode(timeline, None, 0, 0, None)]
    longest_path, reason, at = -1, "", 0.0
    steps = 0
    while to_place:
        current = path[-1]
        number = next(current.candidates, None)
        if number is None:
            if len(path) > longest_path:
                longest_path, (reason, at) = len(path), timeline.explain(current.value)
            path.pop()
            if current.placed is None:
                return Finding(key, Verdict.VIOLATION, reason, steps, at)
            to_place += calls[current.placed].known
            timeline.restore(current.placed)
            continue
        steps += 1
        if steps > steps_max:
            return Finding(key, Verdict.UNDECIDED, f"gave up after {steps_max} steps", steps_max)
        call = calls[number]
        fits, value = step(current.value, call)
        known, unknown = current.known, current.unknown
        if call.known:
            known |= 1 << number
        else:
            unknown |= 1 << number
        value = observed.normalize(value)
        if fits and tried.is_new(known, unknown, value):
            to_place -= call.known
            timeline.lift(number)
            path.append(_SearchNode(timeline, value, known, unknown, number))
    return Finding(key, Verdict.OK, "", steps)


class _SearchNode:
    """A search node: the value, the calls placed so far (as bit masks), the last one placed, and the candidates."""

    def __init__(self, timeline: _Timeline, value: Value, known: int, unknown: int, last_placed: int | None) -> None:
        self.value = value
        self.known = known
        self.unknown = unknown
        self.placed = last_placed
        self.candidates = timeline.candidates(unknown)


class _ObservableValues:
    """Treats values as equal if clients cannot distinguish them.

    A value that is not a prefix of any result can only be overwritten or deleted. This saves much work if many writes
    of unknown outcome can come in any order. A hash of unknown outcome would depend on the exact value, so then all
    values are kept apart.
    """

    def __init__(self, calls: Sequence[RecordedCall]) -> None:
        self._results = sorted({call.result for call in calls if isinstance(call.result, str)})
        self._exact = any(call.verb == "put_hash" and not call.known for call in calls)

    def normalize(self, value: Value) -> Value:
        """Return the value, or ``UNOBSERVED`` if no client can have observed it."""
        if value is None or self._exact:
            return value
        index = bisect_left(self._results, value)
        return value if index < len(self._results) and self._results[index].startswith(value) else UNOBSERVED


class _Memo:
    """Remembers the search states that were already tried (Lowe's memoization).

    As an extension, a state that failed is assumed to fail too when more calls of unknown outcome are used up.
    """

    def __init__(self) -> None:
        self._used_unknown: dict[tuple[int, Value], list[int]] = {}

    def is_new(self, known: int, unknown: int, value: Value) -> bool:
        """Return False if this state was reached before with the same or fewer unknown calls."""
        masks = self._used_unknown.setdefault((known, value), [])
        if any(before & ~unknown == 0 for before in masks):
            return False
        masks.append(unknown)
        return True


class _Timeline:
    """The events of the known calls that are not placed yet, in real-time order, as a linked list.

    With n calls, event i is the invocation of call i, and event n + i its return. Calls are restored in the reverse
    order of their removal.
    """

    def __init__(self, calls: Sequence[RecordedCall]) -> None:
        self._calls = calls
        self._count = count = len(calls)
        self._unknown = [i for i, call in enumerate(calls) if not call.known]
        known = [i for i, call in enumerate(calls) if call.known]
        events = [(float(calls[i].invoked), i) for i in known] + [(calls[i].returned, count + i) for i in known]
        self._end = end = 2 * count
        self._next = [end] * (end + 1)
        self._previous = [end] * (end + 1)
        last = end
        for _, event in sorted(events):
            self._link(last, event)
            last = event
        self._link(last, end)

    def candidates(self, placed_unknown: int) -> Iterator[int]:
        """Yield the calls that may come next, which are all calls invoked before the first return.

        Resume the generator only when the timeline is back in the same state.
        """
        event = self._next[self._end]
        while event < self._count:
            yield event
            event = self._next[event]
        first_return = self._calls[event - self._count].returned if event != self._end else NEVER
        for number in self._unknown:
            if self._calls[number].invoked < first_return and not placed_unknown >> number & 1:
                yield number

    def lift(self, number: int) -> None:
        """Remove a call's invocation and return from the timeline, if its outcome is known."""
        if self._calls[number].known:
            for event in (number, self._count + number):
                self._link(self._previous[event], self._next[event])

    def restore(self, number: int) -> None:
        """Put back the events that ``lift`` removed."""
        if self._calls[number].known:
            for event in (self._count + number, number):
                self._next[self._previous[event]] = self._previous[self._next[event]] = event

    def explain(self, value: Value) -> tuple[str, float]:
        """Return a message that says why no call can be placed next, and the time of the call that has to be."""
        event = self._next[self._end]
        while event < self._count:
            event = self._next[event]
        stored = "nothing" if value is None else _short(value)
        call = self._calls[event - self._count]
        return f"no order of the calls explains {call}, with {stored} stored", call.at

    def _link(self, left: int, right: int) -> None:
        self._next[left], self._previous[right] = right, left


def _text(read: RecordedCall) -> str:
    return read.result if isinstance(read.result, str) else ""


def _short(value: str, limit: int = 60) -> str:
    return repr(value if len(value) <= limit else "…" + value[-limit:])
