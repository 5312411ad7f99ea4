"""``twisted-kv undo``: follows the archive to its end, and writes an UndoPlan to the running store.

Each transaction requires that its keys still have the revisions from the archive. It is an ordinary write, so it is
archived and can be undone too.
"""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from math import inf
from operator import call
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from twisted_kv.client.calls.bulk import read_many
from twisted_kv.client.calls.transactions import AnyStep, Delete, Is, Put
from twisted_kv.client.clerk import Clerk
from twisted_kv.common.constants import VALUE_BYTES_CEILING
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import CommandRefused, ValueTooLarge
from twisted_kv.operations.admin.backup_targets import Interruptibly
from twisted_kv.operations.admin.redis_collections import COLLECTIONS_AT_ONCE, Report, check_collections, register
from twisted_kv.operations.archive.intervals import ChangeFilter, Interval, Uncertainty
from twisted_kv.operations.archive.segments import Line
from twisted_kv.operations.archive.times import exact_text
from twisted_kv.operations.archive.undo_plan import BATCH_BYTES, BATCH_KEYS, Revert, UndoOutcome, UndoPlan
from twisted_kv.state_machine.redis_values.paged_values import PagedValue, has_pages
from twisted_kv.state_machine.transactions import STEPS_MAX

WAIT_SECONDS: Final = 15.0
"""An idle archiver writes a segment more often than this."""
POLL_SECONDS: Final = 0.5
ROUNDS_MAX: Final = 5
"""After a conflict, the rest of a part is planned again, up to this many times."""
_KEYS_PER_SECOND: Final = 1000
"""Large transactions get more time, at this rate."""
_UNSEEN: Final = "a deleted key that was created and deleted again in the missing time counts as unchanged"

OnProgress = Callable[[int, float], None]


class Undo:
    """Reverts the selected changes of the cluster that has written ``lines``. Call ``prepare``, and then ``apply``.

    Args:
        now: returns the cluster's Unix time.
        say: tells the user about a wait or a doubt.
        run_read: runs each function that reads the archive.
    """

    def __init__(
        self,
        clerk: Clerk,
        lines: list[Line],
        plan: UndoPlan,
        now: Callable[[], float],
        timeout: float,
        say: Report,
        run_read: Interruptibly = call,
    ) -> None:
        assert plan.selection is not None
        self._clerk = clerk
        self._lines = lines
        self._plan = plan
        self._now = now
        self._timeout = timeout
        self._say = say
        self._run_read = run_read
        self._read_until = plan.selection.since
        self._stamps: dict[str, int] = {}
        self._uncertainty, self._asked = Uncertainty(), plan.selection
        self.selection: ChangeFilter = plan.selection

    async def prepare(self, on_progress: OnProgress) -> None:
        """Make the plan. Afterward, ``selection`` has a fixed end.

        Raises:
            CommandRefused: a part of the interval is not archived or is damaged, or the selection is uncertain.
        """
        since, until = self.selection.since, self.selection.until
        end = await self._wait_for(wanted := self._now() if until == inf else until)
        if end < (since if until == inf else until):
            advice = "" if end < since else ", or use --until latest"
            raise CommandRefused(
                f"the end of the interval is not archived yet, only the changes up to {exact_text(end)}: check "
                f"twisted-kv status{advice}; nothing was changed"
            )
        if end < wanted:
            self._say(f"warning: the changes after {exact_text(end)} are not archived yet: check twisted-kv status")
        self.selection = self._plan.selection = self.selection._replace(until=end if until == inf else until)
        if gaps := self._run_read(lambda: Interval(self._lines, since, self.selection.until).gaps):
            raise CommandRefused(f"{gaps_text(gaps)}: choose an interval without a gap; nothing was changed")
        self._run_read(partial(self._read, on_progress))
        if self._uncertainty:
            raise CommandRefused(f"{self._uncertainty.text}; nothing was changed")
        self._plan.selection = None
        await self._compare()

    async def _catch_up(self) -> None:
        """Take out of the plan what has changed up to now. Only a deleted key needs the archive for that."""
        await self._wait_for(now := self._now())
        self._run_read(partial(self._read, lambda *_: None))
        if self._read_until < now:
            self._say(f"warning: the archive ends at {exact_text(self._read_until)}; {_UNSEEN}")
        await self._compare()

    async def apply(self, on_progress: Callable[[int], None], report: Report) -> None:
        """Revert the parts of the plan. ``report`` is called for a Redis collection that turns out to be damaged.

        Raises:
            KVError: some parts may be reverted, and others not.
        """
        if self._plan.has_absent_keys:
            await self._catch_up()
        done = 0
        for number in range(1, ROUNDS_MAX + 1):
            parts, has_conflicts = self._plan.parts(), False
            while batch := _next_batch(parts):
                results = await wait_for_all([Deferred.fromCoroutine(self._revert(part, report)) for part in batch])
                for part, result in zip(batch, results, strict=True):
                    if result is UndoOutcome.CHANGED and number < ROUNDS_MAX:
                        has_conflicts = True
                    else:
                        self._plan.settle(part, result)
                        done += sum([each.needs_write for each in part])
                on_progress(done)
            if not has_conflicts:
                return
            await self._compare()

    async def _wait_for(self, time: float) -> float:
        """Wait briefly until the archive reaches a time, and return how far it goes."""
        clock = self._clerk.router.clock
        began = clock.seconds()
        for attempt in range(round(WAIT_SECONDS / POLL_SECONDS) + 1):
            end: float = self._run_read(lambda: Interval(self._lines, time, time).end)
            if end >= time or time > self._now() + WAIT_SECONDS or clock.seconds() - began >= WAIT_SECONDS:
                break
            if not attempt:
                self._say(f"waiting for the archive to reach {exact_text(time)}")
            await deferLater(clock, POLL_SECONDS)
        return max(end, 0.0)

    def _read(self, on_progress: OnProgress) -> None:
        """Add the rest of the archive to the plan, since changes after the interval block those in it."""
        interval, count = Interval(self._lines, self._read_until, inf, self._stamps), 0
        for number, changes in enumerate(interval, 1):
            self._plan.add(changes)
            self._uncertainty.add(self._asked, changes)
            count += len(changes)
            on_progress(count, number / len(interval))
        self._read_until, self._stamps = interval.end, interval.stamps
        if interval.gaps and self._plan.has_absent_keys:
            self._say(f"warning: {gaps_text(interval.gaps)}; {_UNSEEN}")

    async def _compare(self) -> None:
        for keys in self._plan.unsettled():
            found = await read_many(self._clerk.router, keys, self._timeout, as_entries=True)
            self._plan.compare(keys, {key: Entry(*fields) for key, fields in found.items()}, self._now())
        self._run_read(self._plan.decide)

    async def _revert(self, part: list[Revert], report: Report) -> UndoOutcome:
        when, then = [Is(each.key, revision=each.revision) for each in part], list[AnyStep]()
        now, collections = self._now(), []
        for each in [each for each in part if each.needs_write]:
            if (value := each.value_at(now)) is None:
                then.append(Delete(each.key))
                continue
            then.append(Put(each.key, value, None if each.expires == inf else max(each.expires - now, 0.001)))
            if has_pages(each.key, value):
                if (problem := await self._add_pages(PagedValue(each.key, value), when, then)) is not None:
                    return problem
                collections.append(each.key)
        for key in collections:
            await register(self._clerk, key, self._timeout)
        try:
            if not await self._clerk.transact(when, then, timeout=self._timeout + len(when) / _KEYS_PER_SECOND):
                return UndoOutcome.CHANGED
        except ValueTooLarge:
            return UndoOutcome.TOO_LARGE
        # Only a collection that keeps its generation has pages that the listeners would not delete by themselves.
        await check_collections(self._clerk, dict.fromkeys(collections), self._timeout, report)
        return UndoOutcome.REVERTED

    async def _add_pages(self, value: PagedValue, when: list[Is], then: list[AnyStep]) -> UndoOutcome | None:
        """Make a transaction restore a collection's deleted pages, and require its others. Return why it cannot."""
        size = 0
        while wanted := [*islice(value.missing, self._clerk.router.settings.collection_pages)]:
            deleted = {key: page for key in wanted if (page := self._plan.deleted_page(key)) is not None}
            stored = await self._clerk.get_many([key for key in wanted if key not in deleted], timeout=self._timeout)
            value.take(wanted, deleted | stored)
            if not value.missing.isdisjoint(wanted):
                return UndoOutcome.INCOMPLETE
            when += [Is(key, exists=True) for key in stored]
            then += [Put(key, page) for key, page in deleted.items()]
            size += sum(map(len, deleted.values()))
            if size > VALUE_BYTES_CEILING or max(len(when), len(then)) > STEPS_MAX:
                return UndoOutcome.TOO_LARGE
        return None


def _next_batch(parts: Iterator[list[Revert]]) -> list[list[Revert]]:
    """Return the next parts that are written simultaneously."""
    batch, keys, size = [], 0, 0
    for part in parts:
        batch.append(part)
        keys += len(part)
        for each in part:
            is_collection = each.value is not None and has_pages(each.key, each.value)
            size += len(each.value or "") + is_collection * BATCH_BYTES // COLLECTIONS_AT_ONCE
        if keys >= BATCH_KEYS or size >= BATCH_BYTES:
            break
    return batch


def gaps_text(gaps: list[tuple[float, float]]) -> str:
    """Return a sentence that names the gaps of an Interval."""
    listed = ", and ".join([f"from {exact_text(first)} to {exact_text(last)}" for first, last in gaps])
    return f"the archive lacks the changes {listed}"
