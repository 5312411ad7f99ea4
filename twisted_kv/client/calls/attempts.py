"""Runs the attempts of one ``Clerk.transaction`` call: records their reads, validates them, and prepares retries.

This is optimistic concurrency control (Kung and Robinson, 1981). The first attempt takes no locks. After a conflict,
the next attempt reads the same keys from a snapshot if the previous one wrote nothing, and otherwise takes a turn on
them.
"""

from bisect import bisect_left
from collections.abc import Callable, Hashable, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final, cast

from twisted_kv.client.calls.key_calls import KeyCalls, for_each_key
from twisted_kv.client.calls.key_scans import PageRequest
from twisted_kv.client.calls.lock_blocks import transact
from twisted_kv.client.calls.transactions import TOO_MANY_PARTS, AnyStep, Enqueue, Publish, encode_transaction
from twisted_kv.client.calls.turns import Turn, Wanted
from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.backoff import CONFLICT
from twisted_kv.common.scheduling.budget import CROSS_GROUP_WRITES, CallBudget, request_seconds
from twisted_kv.errors import BadRequest, Conflict, KVError, Unavailable, ValueTooLarge, by_name
from twisted_kv.state_machine.commands import ErrorOutcome, PageAt, RangePage, ReadAt
from twisted_kv.state_machine.commit_commands import TURN_SECONDS_MAX
from twisted_kv.state_machine.key_ranges import merge_ranges, rest_after
from twisted_kv.state_machine.key_shards import has_whole_tag
from twisted_kv.state_machine.operations import OPERATIONS, check_key
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import READ_STEP, STEPS_MAX, Condition, Step, Transaction

TURN_SECONDS: Final = 0.2
"""The base length of a turn. ``turn_seconds`` adds time for the function and its commit, because a commit that outlasts
its turn also spoils the next one."""
FURTHER_TURNS_MAX: Final = 32
"""The maximum number of reads in one attempt that extend its turn to new keys."""
REREADS_MAX: Final = 100
"""An attempt is validated after this many repeated reads, because it may be in an endless loop."""

_TIMED_OUT: Final = (
    "the timeout of the transaction has passed; nothing was written. The time of its function counts too"
)
_INCONSISTENT: Final = (
    "other clients have changed what this attempt has read; it is repeated when the function has ended"
)
_Range = tuple[str, str]


def too_many_conflicts(attempts: int, keys: Sequence[str] = ()) -> KVError:
    """Return the error for a transaction that has no time for another attempt. ``keys`` are the contended keys."""
    named = f" ({', '.join([quote(key) for key in keys[:3]] + ['…'] * (len(keys) > 3))})" if keys else ""
    when = "its only attempt" if attempts == 1 else f"each of its {attempts} attempts"
    return Conflict(
        f"other clients changed the keys that the transaction read during {when}{named}; "
        "nothing was written. Try again, or give it a longer timeout"
    )


def turn_seconds(work_seconds: float, lost_turns: int, commit_seconds: float = 0.0) -> float:
    """Return how long the next turn must last."""
    return min((TURN_SECONDS + 3 * work_seconds + commit_seconds) * (1 << min(lost_turns, 8)), TURN_SECONDS_MAX)


class Attempt:
    """The reads and writes of one run of a transaction function.

    Attributes:
        fetched: the entries that were prefetched for this attempt.
        snapshot: the snapshot that ``fetched`` came from, if any.
        has_left_snapshot: whether the attempt has read anything outside that snapshot.
        scans: the key ranges requested so far.
        entries: the entry of each key read so far.
        pages: the scan pages read so far. Each dictionary key is a tuple of conditions that hold while the page is
            unchanged, and its value is the page's (start, end) bounds.
        is_invalid: whether any data that the attempt has read is known to have changed.
    """

    def __init__(self, began: float) -> None:
        self.began = began
        self.fetched: dict[str, Entry | None] = {}
        self.snapshot: ReadSnapshot | None = None
        self.has_left_snapshot = False
        self.scans = Scans()
        self.turn: Turn | None = None
        self.further_turns = 0
        self.hot_keys: list[str] = []
        self.entries: dict[str, Entry | None] = {}
        self.pages: dict[tuple[Condition, ...], tuple[str, str]] = {}
        self.steps: list[AnyStep | Enqueue] = []
        self.written: dict[str, list[AnyStep]] = {}
        self.rereads = 0
        self.validated = 0
        self.validated_at = began
        self.is_invalid = False
        # Key → the number of its steps applied so far, and the resulting value.
        self._values: dict[str, tuple[int, Value | None]] = {}

    @property
    def read_count(self) -> int:
        return len(self.entries) + len(self.pages)

    @property
    def is_of_one_moment(self) -> bool:
        """Whether everything it has read is known to be from one point in time."""
        if self.read_count < 2 or self.read_count == self.validated:
            return True
        return self.snapshot is not None and not self.has_left_snapshot

    def add(self, step: AnyStep | Enqueue) -> None:
        """Collect a write."""
        if len(self.steps) >= STEPS_MAX:
            raise BadRequest(TOO_MANY_PARTS)
        self.steps.append(step)
        if not isinstance(step, Enqueue | Publish) and isinstance(step.key, str):
            self.written.setdefault(str.__str__(step.key), []).append(step)

    def conditions(self) -> list[Condition]:
        """Return the conditions under which nothing that it has read has changed."""
        keys = [Condition(key, "revision", "=", _revision(entry)) for key, entry in self.entries.items()]
        return keys + [condition for some in self.pages for condition in some]

    def value_of(self, key: str) -> Value | None:
        """Return the value of a key that was read, after the writes so far."""
        entry, steps = self.entries[key], self.written.get(key, ())
        applied, value = self._values.get(key) or (0, None if entry is None else entry.value)
        if applied < len(steps):
            for step in encode_transaction((), steps[applied:], (), VALUE_BYTES_CEILING)[1].then:
                value, outcome = OPERATIONS[step.verb].execute(value, step.argument, VALUE_BYTES_CEILING)
                if isinstance(outcome, ErrorOutcome):
                    raise by_name(outcome.error, f"{quote(key)}: {outcome.text}")
            self._values[key] = (len(steps), value)
        return value

    def written_in(self, start: str, end: str) -> list[str]:
        """Return the keys in a range that this attempt has written."""
        return [key for key in self.written if start <= key < end]

    def suspects(self) -> list[str]:
        """Return the keys and range starts that may have caused a conflict. Keys that it also writes come first."""
        read = [*self.entries, *[start for start, _ in self.pages.values()]]
        return sorted(read, key=lambda key: key not in self.written)

    def wanted(self, coordinator_key: str | None = None) -> Wanted:
        """Return the keys and ranges on which a retry of this attempt needs a turn.

        ``coordinator_key`` is a hot key that the commit will not lock. Unless the attempt reads it, others need not
        wait for it.
        """
        ranges: Any = merge_ranges(self.pages.values())
        changed = [bounds for bounds in ranges if self.written_in(*bounds)]
        written = [
            key for key in self.written if check_key(key) is None and (key != coordinator_key or key in self.entries)
        ]
        return Wanted(self.entries, written, [bounds for bounds in ranges if bounds not in changed], changed)


class Attempts:
    """Makes the requests for successive attempts, until the deadline.

    Args:
        function: identifies the function among the hot keys.
        give_up: returns the final error, given the number of conflicts and the contended keys.
        commit_writes: how many writes a commit takes, until an attempt has shown which groups the function uses.

    Attributes:
        present: the current attempt.
    """

    def __init__(
        self,
        clerk: KeyCalls,
        deadline: float,
        function: Hashable,
        give_up: Callable[[int, Sequence[str]], KVError] = too_many_conflicts,
        commit_writes: int = CROSS_GROUP_WRITES,
    ) -> None:
        self._clerk = clerk
        self._router = clerk._router
        self.settings = clerk._router.settings
        self._clock = clock = clerk._router.clock
        self._began = clock.seconds()
        self._budget = CallBudget(deadline, deadline - self._began)
        self._function = function
        self._give_up = give_up
        self._conflicts = self._lost_turns = 0
        self._work_seconds = 0.0
        self._commit_writes = commit_writes
        # Whether the call has competed with other callers, and whether it has run out of time waiting for them.
        self._is_contended = self._is_late = False
        self._contended: Sequence[str] = ()
        self.present = Attempt(self._began)

    def timeout(self, writes: int = 1) -> float:
        """Return the timeout for the next request, or raise the call's error if there is no time for it.

        A contended call also needs enough time for ``writes`` writes, so that its outcome is known.
        """
        now = self._clock.seconds()
        if self._is_contended and (self._is_late or now >= self._latest_commit(writes)):
            raise self._give_up(max(1, self._conflicts), self._contended)
        if now >= self._budget.deadline:
            raise Unavailable(_TIMED_OUT)
        return self._budget.deadline - now

    def _latest_commit(self, writes: int) -> float:
        return self._budget.latest_commit(writes * self._write_seconds())

    def _write_seconds(self) -> float:
        return self._router.write_seconds(self._contended[0]) if self._contended else 0.0

    def _count_writes(self, attempt: Attempt) -> int:
        """Return how many writes the commit of an attempt takes."""
        gids = {self._router.gid_of(key) for key in (*attempt.entries, *attempt.written) if not check_key(key)}
        return CROSS_GROUP_WRITES if len(gids) > 1 else 1

    # ── reads ──────────────────────────────────────────────────────────────────────────────────────

    async def read(self, attempt: Attempt, keys: Sequence[str]) -> dict[str, Any]:
        """Return the values of the keys that exist, as an attempt sees them. Each key is fetched once."""
        new = [key for key in keys if key not in attempt.entries]
        await self._before_read(attempt, len(new))
        missing = [key for key in new if key not in attempt.fetched]
        found = {}
        if missing:
            attempt.has_left_snapshot = True
            await self._take_further_turn(attempt, Wanted(read=missing))
            found = await self._read_entries(missing)
        for key in new:
            # Another read of the same key may have returned meanwhile.
            attempt.entries.setdefault(key, found[key] if key in found else attempt.fetched[key])
        return {key: value for key in keys if (value := attempt.value_of(key)) is not None}

    async def count(self, attempt: Attempt, request: PageRequest) -> int:
        """Return the number of keys in a range, as an attempt sees them."""
        start, end = await self._before_range(attempt, request)
        page = await self._read_range(attempt, ReadAt(start, end))
        self._add_page(attempt, (start, end), Condition(start, "count", "=", page.count, end=end))
        if not (written := attempt.written_in(start, end)):
            return page.count
        present = await self.read(attempt, written)
        return page.count + len(present) - sum(attempt.entries[key] is not None for key in written)

    async def read_page(self, attempt: Attempt, request: PageRequest) -> RangePage:
        """Return the next page of a scan, as an attempt sees it."""
        start, end = await self._before_range(attempt, request)
        is_keys, reverse, keys_max = request.what == "keys", request.reverse, request.keys_max
        page = await self._read_range(attempt, ReadAt(start, end, 0, keys_max, reverse, is_keys))
        entries, rest = page.entries, None
        if len(entries) < page.count or len(entries) == keys_max:
            rest = rest_after(entries[-1].key, (start, end), reverse)
            start, end = (entries[-1].key, end) if reverse else (start, rest[0])
        # The range is unchanged if it has the same number of keys, and none of them is newer than the newest that was
        # read.
        fact: Any = "created" if is_keys else "revision"
        newest = max([getattr(entry, fact) for entry in entries], default=0)
        counted = Condition(start, "count", "=", len(entries), end=end)
        self._add_page(attempt, (start, end), counted, Condition(start, fact, "<", newest + 1, end=end))
        items = {entry.key: entry.value for entry in entries}
        if written := attempt.written_in(start, end):
            items = {key: items[key] for key in items if key not in attempt.written} | await self.read(attempt, written)
        keys = sorted(items, reverse=reverse)
        if len(keys) > keys_max:
            keys = keys[:keys_max]
            rest = rest_after(keys[-1], request.bounds, reverse)
        if rest is not None and rest[1] is not None and rest[0] >= rest[1]:
            rest = None
        return RangePage(tuple(keys), () if is_keys else tuple([items[key] for key in keys]), len(keys), rest)

    async def _before_range(self, attempt: Attempt, request: PageRequest) -> tuple[str, str]:
        start, end = request.bounds
        if end is None or not has_whole_tag(request.prefix):
            raise BadRequest(
                f"a transaction cannot scan the prefix {quote(request.prefix)}, whose keys are spread over all shards. "
                "Give these keys a tag, which is a part in braces, and scan a prefix that contains the whole tag, such "
                "as 'booking/{ann}/': keys with the same tag are stored together"
            )
        await self._before_read(attempt, 2)
        return start, end

    async def _read_range(self, attempt: Attempt, query: ReadAt) -> PageAt:
        page = None if attempt.snapshot is None else attempt.snapshot.page(query)
        if page is None:
            attempt.has_left_snapshot = True
            await self._take_further_turn(attempt, Wanted(read_ranges=[(query.start, query.end)]))
            page = await self._router.read_range(query, self.timeout())
        attempt.scans.add(query, page)
        return page

    def _add_page(self, attempt: Attempt, bounds: tuple[str, str], *conditions: Condition) -> None:
        if conditions in attempt.pages:
            attempt.rereads += 1
        attempt.pages[conditions] = bounds

    async def _before_read(self, attempt: Attempt, new_conditions: int) -> None:
        """Abort an attempt that has no time left, or that may loop forever because its reads are inconsistent."""
        attempt.rereads += attempt.is_invalid or not new_conditions
        is_looping = attempt.rereads >= REREADS_MAX << min(2 * self._conflicts, 8)
        if is_looping:
            attempt.rereads = 0
            await self._router.pause_up_to(CONFLICT.first / 4)  # rereads never wait, so let other code run
        timeout = self.timeout()
        if not attempt.is_invalid and (is_looping or self._clock.seconds() - attempt.validated_at > timeout / 2):
            attempt.is_invalid = not await self._validate(attempt)
        if attempt.is_invalid:
            raise Conflict(_INCONSISTENT)
        if len(attempt.entries) + 2 * len(attempt.pages) + new_conditions > STEPS_MAX:
            raise BadRequest(TOO_MANY_PARTS)

    async def _validate(self, attempt: Attempt) -> bool:
        attempt.validated_at, count = self._clock.seconds(), attempt.read_count
        if not attempt.is_of_one_moment:
            if not await self._router.holds(attempt.conditions(), self.timeout()):
                return False
            attempt.validated = count
        return True

    async def _take_further_turn(self, attempt: Attempt, wanted: Wanted) -> None:
        """Extend an attempt's turn to keys that it is about to read. A first attempt takes a turn only on hot keys."""
        if attempt.further_turns >= FURTHER_TURNS_MAX:
            return
        if not self._conflicts:
            hot = self._router.hot_keys.find(self._function, wanted.read)
            if not hot:
                return
            # This turn does not delay locks, because its commit may need keys that a waiting lock would block.
            self._work_seconds = max(self._work_seconds, *hot.values())
            attempt.hot_keys += hot
            self._contended = attempt.hot_keys
            attempt.turn = attempt.turn or self._new_turn(delays_locks=False)
            wanted = Wanted(read=hot, written=hot)
        elif attempt.turn is None or attempt.turn.is_refused:
            return
        attempt.further_turns += 1
        await self._take(
            attempt, attempt.turn, wanted._replace(read=[key for key in wanted.read if not check_key(key)])
        )

    def _new_turn(self, delays_locks: bool) -> Turn:
        seconds = turn_seconds(self._work_seconds, self._lost_turns, CROSS_GROUP_WRITES * self._write_seconds())
        return self._router.new_turn(seconds, delays_locks, self._began)

    def _wait_until(self, turn: Turn) -> float:
        """Return when to stop waiting for a turn, leaving time to receive it, read the keys and commit."""
        seconds = (1 + self._commit_writes) * self._write_seconds()
        if turn.is_overloaded:
            return self._budget.give_up_at(seconds + self._work_seconds)
        return self._budget.latest_commit(seconds)

    async def _take(self, attempt: Attempt, turn: Turn, wanted: Wanted) -> None:
        began = self._clock.seconds()
        deadline = began + request_seconds(self._budget.deadline, began)
        await turn.take(wanted, deadline, lambda: self._wait_until(turn))
        waited = self._clock.seconds() - began  # this does not count as the function's run time
        self._is_contended |= turn.has_waited or turn.is_late
        # The estimate can rise during the wait. Reading would then only keep the key from the next caller. The read is
        # assumed to be no slower than the wait, so that one slow write does not fail a call that has just begun.
        read_at = self._clock.seconds() + min(waited, self._write_seconds())
        is_useless = read_at >= self._latest_commit(self._commit_writes)
        if turn.is_late or (is_useless and turn.has_waited and turn.is_overloaded):
            self._is_late = True
            self._router.hot_keys.add(
                self._function, [key for key in self._contended if key in wanted.written], self._work_seconds
            )
        attempt.began += waited
        attempt.validated_at += waited

    # ── the end of an attempt ──────────────────────────────────────────────────────────────────────

    async def end(self, attempt: Attempt, commits: bool) -> bool:
        """End an attempt, committing its writes if ``commits``. If it must be retried, prepare that and return False.

        An attempt without writes is validated too, because its result or exception may come from inconsistent reads.
        """
        ended, turn = self._clock.seconds(), attempt.turn
        self._work_seconds = max(self._work_seconds, ended - attempt.began)
        try:
            if attempt.is_invalid:
                is_valid = False
            elif commits and attempt.steps:
                number = 0 if turn is None else turn.number
                timeout = self.timeout(self._count_writes(attempt) if self._is_contended else 1)
                steps = cast("list[AnyStep]", attempt.steps)  # each Enqueue has been expanded
                is_valid = bool(await transact(self._router, attempt.conditions(), steps, (), timeout, number))
                if turn is not None:
                    turn.end(attempt.entries)
            else:
                is_valid = await self._validate(attempt)
        finally:
            if turn is not None:
                turn.end()
        if attempt.hot_keys and turn is not None and turn.has_waited and not turn.is_late:
            self._router.hot_keys.add(self._function, attempt.hot_keys, ended - attempt.began)
        if not is_valid:
            if turn is not None and self._conflicts > 0:
                self._lost_turns += 1
            self._conflicts += 1
            self._contended = self._contended or attempt.suspects()
            self._is_contended = True
            self.present = await self._snapshot_after(attempt) or await self._turn_after(attempt)
        return is_valid

    async def _snapshot_after(self, last: Attempt) -> Attempt | None:
        """Return a new attempt with a snapshot of everything the last one read, or None if that would not help."""
        if last.steps or last.snapshot is not None or last.scans.are_too_long:
            return None
        steps = ReadSnapshot.steps_for(last.entries, last.scans)
        try:
            result = await self._router.read_steps(steps[0].key, Transaction((), steps), self.timeout())
        except ValueTooLarge:
            return None
        attempt = Attempt(self._clock.seconds())
        attempt.snapshot = ReadSnapshot(steps, result.results)
        attempt.fetched = attempt.snapshot.entries
        return attempt

    async def _turn_after(self, last: Attempt) -> Attempt:
        """Return a new attempt that has a turn on the last one's keys and has prefetched their entries."""
        self.timeout()
        self._commit_writes = self._count_writes(last)
        attempt = Attempt(self._clock.seconds())
        turn = attempt.turn = self._new_turn(delays_locks=True)
        try:
            await self._take(attempt, turn, last.wanted(self._router.coordinator_keys.hottest(last.written)))
            if turn.is_refused:
                self.timeout()
                pause = CONFLICT.delay(self._conflicts, None)
                await self._router.pause_up_to(min(pause, self._latest_commit(1) - self._clock.seconds()))
            attempt.fetched = await self._read_entries([*last.entries])
        except BaseException:
            turn.end()
            raise
        changed = [key for key, entry in last.entries.items() if _revision(entry) != _revision(attempt.fetched[key])]
        self._contended = changed or self._contended
        self._router.hot_keys.add(self._function, [key for key in changed if key in last.written], self._work_seconds)
        return attempt

    async def _read_entries(self, keys: Sequence[str]) -> dict[str, Entry | None]:
        deadline = self._clock.seconds() + self.timeout()
        return await for_each_key(
            keys, lambda key: self._clerk.entry(key, timeout=self._router.seconds_until(deadline))
        )


def _revision(entry: Entry | None) -> int:
    return 0 if entry is None else entry.revision


class Scans:
    """The ranges that an attempt has asked for.

    Attributes:
        counted, listed: the ranges that it has counted, and the ranges whose keys it has read.
        has_values: whether it has needed the values in any range.
        are_too_long: whether any range has too many keys to read in full.
    """

    def __init__(self) -> None:
        self.counted: dict[_Range, None] = {}
        self.listed: dict[_Range, None] = {}
        self.has_values = self.are_too_long = False

    def add(self, query: ReadAt, page: PageAt) -> None:
        """Record a query and its result."""
        (self.listed if query.keys_max else self.counted)[query.start, query.end] = None
        if query.keys_max:
            self.has_values |= not query.lacks_values
            self.are_too_long |= page.count > STEPS_MAX


class ReadSnapshot:
    """A consistent view of some keys and ranges, built from the results of the steps that ``steps_for`` returns.

    Attributes:
        entries: the entries of the individually read keys.
    """

    def __init__(self, steps: Sequence[Step], results: Sequence[Any]) -> None:
        self.entries: dict[str, Entry | None] = {}
        self._counts: dict[_Range, int] = {}
        self._ranges: list[tuple[_Range, bool, list[Entry]]] = []
        for step, result in zip(steps, results, strict=True):
            if step.end is None:
                self.entries[step.key] = None if result is None else Entry(*result)
            elif step.keys_max == 0:
                self._counts[step.key, step.end] = result[0]
            else:
                self._ranges.append(((step.key, step.end), step.lacks_values, [Entry(*each) for each in result]))

    @staticmethod
    def steps_for(keys: Iterable[str], scans: Scans) -> tuple[Step, ...]:
        """Return the steps that read these keys and ranges."""
        lacks_values = not scans.has_values
        return (
            *[Step(READ_STEP, key) for key in keys],
            *[Step(READ_STEP, start, end=end, keys_max=0) for start, end in scans.counted],
            *[Step(READ_STEP, start, end=end, lacks_values=lacks_values) for start, end in merge_ranges(scans.listed)],
        )

    def page(self, query: ReadAt) -> PageAt | None:
        """Answer a query from the snapshot. Return None if the snapshot does not cover it."""
        if not query.keys_max and (query.start, query.end) in self._counts:
            return PageAt((), self._counts[query.start, query.end], 0, 0)
        for (start, end), lacks_values, entries in self._ranges:
            if start <= query.start and query.end <= end and (query.lacks_values or not lacks_values):
                first, last = (bisect_left(entries, bound, key=attrgetter("key")) for bound in (query.start, query.end))
                indexes = range(first, last)[:: -1 if query.reverse else 1][: query.keys_max]
                return PageAt(tuple([entries[index] for index in indexes]), last - first, 0, 0)
        return None
