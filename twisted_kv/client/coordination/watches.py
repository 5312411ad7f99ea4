"""Watches a key range, collecting its changes from every group that serves part of it.

A watch remembers how far it has read in each shard (its *positions*). Because this state is not tied to a connection,
the watch survives leader changes and shard moves. It requests changes only while the program is waiting for one, so
unread changes use little client memory.

Servers keep a limited history of changes. If that history does not reach back far enough, the watch reads the current
state instead (a *resync*). It also resyncs if a permission change hides or reveals keys in its range.
"""

from collections import deque
from collections.abc import Callable, Collection, Coroutine, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final, overload
from weakref import ref

from twisted.internet.defer import Deferred, TimeoutError, ensureDeferred, fail, succeed
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.client.batching.pending_calls import SECONDS_MAX
from twisted_kv.client.calls.key_scans import KeyScan, forbidden_range, shards_of_prefix
from twisted_kv.client.calls.leases import Seconds, in_seconds
from twisted_kv.client.calls.long_calls import silence_limit
from twisted_kv.client.coordination.shard_changes import next_changes
from twisted_kv.client.coordination.watch_permissions import WatchPermissions
from twisted_kv.client.coordination.watch_requests import (
    AT_ONCE_SECONDS,
    Positions,
    Receive,
    Waiting,
    WatchAnswer,
    WatchRequests,
)
from twisted_kv.client.coordination.watched_changes import (
    Change,
    convert,
    convert_last,
    encode_position,
    highest,
    parse_position,
)
from twisted_kv.client.routing.failed_attempts import closed_error
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import BadRequest, Closed, Unavailable, WrongType
from twisted_kv.state_machine.commands import FROM_NOW_ON, RangePage, ShardChange, ShardPosition
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.listener_keys import is_omitted
from twisted_kv.state_machine.readable_ranges import is_expected

PAGE_SECONDS: Final = 10.0
CONFIRM_PAUSE_SECONDS: Final = 0.05


def checked_wait(given: Any) -> float | None:
    """Return a wait time in seconds, or None for no limit. Raises WrongType or BadRequest if it is invalid."""
    if (wait := in_seconds(given)) is None:
        return None
    if not isinstance(wait, int | float) or isinstance(wait, bool):
        raise WrongType(f"wait must be a number of seconds, not {type(wait).__name__}")
    if not 0 <= wait < SECONDS_MAX:
        raise BadRequest(f"wait must be at least 0 and below {SECONDS_MAX:,.0f} seconds, or None for no limit")
    return wait


class KeyWatch:
    """An iterator over changes to keys: ``async for change in clerk.watch("jobs/")``.

    Args:
        after: the ``Change.position`` to resume after, "" to start with the current state, or None for only future
            changes.

    Attributes:
        on_progress: a callback for responses that contain no change to return but may complete a revision.
        permissions: the permissions under which it has received its changes.
    """

    def __init__(
        self,
        requests: WatchRequests,
        prefix: str,
        start: str | None = None,
        end: str | None = None,
        after: str | None = None,
    ) -> None:
        self.on_progress: Callable[[], None] | None = None
        self._shard_count = 0
        self._is_started = False
        self._refusal: BaseException | None = None
        self._start_ended = Occurrence()
        self._requests = requests
        self._router = requests.router
        self._clock = requests.clock
        self._prefix = prefix
        self._start_and_end = start, end
        request = self._new_scan().request
        if request is None:
            raise BadRequest("there can be no key in this range")
        self._bounds = request.bounds
        self._is_outdated = after == ""
        self._present: ResyncState | None = None
        self._found: deque[Change] = deque()
        # The positions of each group's shards, and the pending waits for their changes.
        self._cluster, known, readable = parse_position(after)
        self.permissions = WatchPermissions(self._bounds, known, readable)
        self._expectations: dict[tuple[int, ...], int] = {}
        self._positions: dict[tuple[int, ...], Positions] = {}
        self._unwatched: Positions = known
        self._waits: dict[tuple[int, ...], Waiting] = {}
        # Whether the shards are grouped by their current owners, and all changes after the positions are still to come.
        self._is_ready = False
        self._missing: Collection[int] = ()
        self._preparing: Deferred[None] | None = None
        self._is_preparing = self._is_closed = False
        self._waiting: Deferred[Change] | None = None
        self._ask()

    @property
    def started(self) -> Deferred[None]:
        """A new Deferred that fires once no later change can be missed, or fails if the watch is rejected."""
        if self._is_started:
            return succeed(None)
        if self._refusal is not None:
            return fail(self._refusal)
        return self._start_ended.wait()

    async def wait_until_started(self, seconds: float) -> None:
        """Wait for ``started``. Raises Unavailable if that takes longer than ``seconds``."""
        try:
            await self.started.addTimeout(seconds, self._clock)
        except TimeoutError:
            raise Unavailable(f"no server has answered within {seconds:g} s") from None

    async def _while_responsive(self, waiting: Deferred[None], seconds: float) -> None:
        """Await ``waiting``, but raise Unavailable if a watched shard has no responsive leader for ``seconds``.

        The watch must already have started.
        """

        def give_up() -> None:
            limited.errback(Unavailable(f"no server has answered within {seconds:g} s"))

        limited: Deferred[None] = Deferred()
        waiting.addBoth(lambda result: None if limited.called else limited.callback(result))
        try:
            with silence_limit(self._router, shards_of_prefix(self._prefix, self._shard_count), seconds, give_up):
                await limited
        finally:
            waiting.cancel()

    @property
    def position(self) -> str:
        """The position after the changes returned so far. To resume from it, use ``watch(after=position)``."""
        if self._found:
            page, count = self._found[0]._page, self._found[0]._count
            return "" if page is None else page.position_after(count - 1)
        if self._present is not None or self._is_outdated:
            return ""
        return self._last_position()

    @property
    def is_closed(self) -> bool:
        """Whether ``close`` was called."""
        return self._is_closed

    @property
    def is_drained(self) -> bool:
        """Whether the watch has returned all changes up to its positions, and no resync is in progress."""
        return not self._found and self._present is None

    def is_following(self) -> bool:
        """Return whether the watch is waiting for changes, at groups whose leaders are not known to be unresponsive."""
        leaders = self._router.leaders_of(shards_of_prefix(self._prefix, self._shard_count)) if self._is_ready else ()
        return self._is_ready and self._present is None and not any(each.monitor.is_failing for each in leaders)

    def partial_revisions(self) -> Collection[tuple[int, int]]:
        """Return a (shard, revision) pair for each revision that may have more changes to come."""
        return {(shard, at.revision) for shard, at in highest(self._known_positions()).items() if at.key}

    def revision_of(self, change: Change) -> tuple[int, int]:
        """Return the shard and the revision of a change that this watch has returned."""
        return shard_of(change.key, self._shard_count), change.revision

    async def __aenter__(self) -> KeyWatch:
        try:
            await self.started
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> KeyWatch:
        return self

    async def __anext__(self) -> Change:
        try:
            return await self.next()
        except Closed:
            if self._is_closed:
                raise StopAsyncIteration from None
            raise
        except GeneratorExit:
            self._take_waiting()  # the waiting coroutine is being garbage-collected, so a change must not resume it
            raise

    @overload
    def next(self, *, wait: None = None) -> Deferred[Change]: ...
    @overload
    def next(self, *, wait: Seconds | None) -> Deferred[Change | None]: ...
    def next(self, *, wait: Seconds | None = None) -> Deferred[Any]:
        """Fire with the next change. Canceling the call does not lose a change.

        Args:
            wait: the number of seconds to wait. The call then fires with None if the servers confirm that nothing has
                changed, or fails with Unavailable if they do not respond within the Clerk's timeout. The watch remains
                usable.
        """
        if wait is not None:
            return self.limit(self.next, wait)
        if self._waiting is not None:
            return fail(BadRequest("this watch is waiting for a change already"))
        if self._is_closed:
            return fail(Closed("this watch is closed"))
        if self._found:
            found = succeed(self._found.popleft())
        else:
            found = self._waiting = Deferred(self._on_cancelled)
            self._requests.awaited.add(self)
        if not self._found:
            self._ask()
        return found

    def limit(self, begin: Callable[[], Deferred[Any]], wait: Seconds) -> Deferred[Any]:
        """Call ``begin``, which waits for a change, and limit that wait to ``wait`` seconds as ``next`` does."""
        try:
            checked_wait(wait)
        except BadRequest as error:
            return fail(error)
        waiting = begin()
        if waiting.called:
            return waiting
        outcomes: list[Failure | None] = []

        def on_confirmed(outcome: Failure | None) -> None:
            if not waiting.called:
                outcomes.append(outcome)
                waiting.cancel()

        def on_ended(result: Any) -> Any:
            confirming.cancel()
            return outcomes[0] if outcomes else result

        confirming = deferLater(self._clock, in_seconds(wait), lambda: ensureDeferred(self._confirm_silence()))
        confirming.addBoth(on_confirmed)
        return waiting.addBoth(on_ended)

    async def _confirm_silence(self) -> None:
        """Return once the servers confirm that the watch has no pending changes.

        If a change is pending, it is delivered to the waiting caller in the meantime, which cancels this check.
        """
        seconds = self._router.default_timeout()
        try:
            await ensureDeferred(self._ask_until_silent()).addTimeout(seconds, self._clock)
        except TimeoutError:
            raise Unavailable(f"no server has answered within {seconds:g} s") from None

    async def _ask_until_silent(self) -> None:
        while True:
            if self._is_ready:
                answers = [ensureDeferred(self._has_no_change_after(some)) for some in self._positions.values()]
                are_silent: list[bool] = await gather(answers)
                if all(are_silent):
                    return
            await self._router.pause(CONFIRM_PAUSE_SECONDS)

    async def _has_no_change_after(self, known: Positions) -> bool:
        """Return whether a group has no changes after the ``known`` positions.

        The group is first asked for its current positions, because only that request is linearizable.
        """
        ask = partial(next_changes, self._router, self._clock, self._bounds, seconds=AT_ONCE_SECONDS)
        present = await ask([ShardPosition(shard, FROM_NOW_ON) for shard in known])
        page = present if {*present.positions} == {*known.values()} else await ask([*known.values()])
        reached = {position.shard: position.revision for position in page.positions}
        is_complete = all(reached.get(position.shard, 0) >= position.revision for position in present.positions)
        if not is_expected(self.permissions.expectation(known), present.readable, [self._bounds]):
            return False
        return is_complete and not (page.changes or page.lost or page.missing or present.missing)

    def give_back(self, changes: Iterable[Change]) -> None:
        """Put back changes that the program did not receive, so that they are returned again."""
        self._found.extendleft(changes)
        self._return_found()

    async def page(self, seconds: float, changes_max: int) -> list[Change]:
        """Return up to ``changes_max`` changes, or an empty list if none arrives within ``seconds``."""
        try:
            page = [await self.next().addTimeout(seconds, self._clock)]
        except TimeoutError:
            return []
        while self._found and len(page) < changes_max:
            page.append(await self.next())
        return page

    def close(self) -> None:
        """Close the watch."""
        self._is_closed = True
        self._stop_waiting()
        if self._preparing is not None:
            self._preparing.cancel()
        self._fail(Closed("this watch is closed"))

    def _on_cancelled(self, _: Deferred[Change]) -> None:
        self._take_waiting()

    def _take_waiting(self) -> Deferred[Change] | None:
        waiting, self._waiting = self._waiting, None
        self._requests.awaited.discard(self)
        return waiting

    def _return_found(self) -> None:
        if self._found and (waiting := self._take_waiting()) is not None:
            waiting.callback(self._found.popleft())
        elif self.on_progress is not None:
            self.on_progress()

    def _fail(self, error: BaseException | None) -> None:
        waiting = self._take_waiting()
        if not self._is_started:
            self._end_start(error)
        if waiting is not None:
            waiting.errback(error)

    def _end_start(self, refusal: BaseException | None) -> None:
        self._is_started, self._refusal = refusal is None, refusal
        self._start_ended.happen(None if refusal is None else Failure(refusal))

    # Changes. Each group has one answer outstanding at a time, so unread changes use little memory.

    def _ask(self) -> None:
        """Start waiting for each group's next changes, unless the watch already is."""
        if self._is_preparing or self._is_closed or (self._is_ready and len(self._waits) == len(self._positions)):
            return
        if not self._is_ready or self._cluster != self._router.cluster or self._router.is_closed:
            self._prepare()
            return
        for shards, positions in self._positions.items():
            if shards not in self._waits:
                receive = _receiver(ref(self), shards)
                self._waits[shards] = self._requests.wait(positions, self._bounds, receive, self._expectations[shards])

    def _on_answer(self, shards: tuple[int, ...], answer: WatchAnswer | Failure) -> bool:
        """Handle an answer. Return whether to keep waiting for the next one."""
        if isinstance(answer, Failure) or answer.is_last:
            self._on_interrupted(shards, answer)
            return False
        waiting = self._waits[shards]
        if answer.changes:
            self._take(shards, answer)
        self._positions[shards] = answer.positions
        self._return_found()
        if self._waits.get(shards) is not waiting:
            return False  # the program has closed the watch
        if self._found:
            del self._waits[shards]
        return not self._found

    def _on_interrupted(self, shards: tuple[int, ...], answer: WatchAnswer | Failure) -> None:
        """Handle an error, or an answer after which the request cannot continue.

        The watch looks up its groups and positions again as soon as the program waits for a change.
        """
        del self._waits[shards]
        self._is_ready = False
        if isinstance(answer, Failure):
            if answer.check(Closed) or not answer.check(Unavailable):
                self._fail(answer.value)
        elif self.permissions.update(answer.positions, answer.readable) or answer.lost:
            self._is_outdated = True
        else:
            self._take(shards, answer)
            self._positions[shards] = {**self._positions[shards], **answer.positions}
            self._missing = answer.missing
            self._return_found()
        if self._waiting is not None:
            self._ask()

    def _take(self, shards: tuple[int, ...], answer: WatchAnswer) -> None:
        known = self._positions[shards]
        if known is not answer.known or self._unwatched or len(self._positions) > 1:
            self._found += convert(self._cluster, self._known_positions(), answer.changes, self.permissions.readable)
            return
        if answer.converted is None:
            answer.converted = convert(self._cluster, [known], answer.changes, self.permissions.readable)
        self._found += answer.converted

    def _known_positions(self) -> list[Positions]:
        """Return the positions of all shards, as several mappings."""
        return [self._unwatched, *self._positions.values()]

    def _last_position(self) -> str:
        """Return the position after all changes that have been received."""
        positions = highest(self._known_positions()).values()
        return encode_position(self._cluster or self._router.cluster, positions, self.permissions.readable)

    def _stop_waiting(self) -> None:
        waits, self._waits = self._waits, {}
        for waiting in waits.values():
            waiting.cancel()

    # Preparation: finding each shard's group, and the position from which its changes are needed.

    def _prepare(self) -> None:
        self._is_preparing = True
        self._preparing = ensureDeferred(self._prepare_until_ready())
        self._preparing.addBoth(self._on_prepared)

    def _on_prepared(self, result: Failure | None) -> None:
        self._is_preparing, self._preparing = False, None
        if self._is_closed:
            return
        if isinstance(result, Failure):
            self._fail(result.value)
        elif self._found:
            self._return_found()
        elif self._is_ready or self._waiting is not None:
            self._ask()

    async def _prepare_until_ready(self) -> None:
        """Find each shard's group and starting position.

        During an outage, keep retrying if the watch has not started yet, or if the program is waiting for a change.
        """
        while not self._is_closed:
            if self._router.is_closed:
                raise closed_error()
            try:
                await self._prepare_once(self._clock.seconds() + PAGE_SECONDS)
                return
            except Closed:
                raise
            except Unavailable:
                if self._is_started and self._waiting is None:
                    return

    async def _prepare_once(self, deadline: float) -> None:
        if self._missing:
            await self._router.find_again(self._missing, deadline)
            self._missing = ()
        shards = self._shard_count = await self._router.count_shards(deadline)
        if self._is_outdated or self._cluster not in ("", self._router.cluster):
            self._begin_again()
        self._cluster = self._router.cluster
        start, end = self._bounds
        watched = [shard_of(start, shards)] if end == start + "\0" else [*shards_of_prefix(self._prefix, shards)]
        self.permissions.restrict(watched)
        known = self._gather_positions()
        # Request no changes until all shards have a position. They would arrive before the current state, and another
        # process could not resume from them.
        if new := [shard for shard in watched if shard not in known]:
            await self._ask_groups(new, self._find_positions)
            if not (self._is_started or known) and self.permissions.is_blind:
                raise forbidden_range(self._prefix)
            known = self._gather_positions()
        if not self._is_started:
            self._end_start(None)
        if self._is_closed:
            return  # a callback on ``started`` has closed the watch
        if self.permissions.is_revoked:
            if self._waiting is None:
                return  # the next call gets the error
            raise self.permissions.report_revocation()
        if self._present is not None:
            await self._read_present(self._present, watched)
            return
        groups = self._by_leader(watched)
        self._positions = {tuple(some): {shard: known[shard] for shard in some} for some in groups}
        self._expectations = {some: self.permissions.expectation(some) for some in self._positions}
        self._unwatched = {shard: position for shard, position in known.items() if shard not in watched}
        self._is_ready = True

    def _gather_positions(self) -> Positions:
        """Cancel all waits, and merge the positions of all groups."""
        known = highest(self._known_positions())
        self._stop_waiting()
        self._positions, self._unwatched = {}, known
        return known

    def _by_leader(self, shards: Iterable[int]) -> Collection[Sequence[int]]:
        leaders: dict[LeaderClient | None, list[int]] = {}
        for shard in shards:
            leaders.setdefault(self._router.leader_of(shard), []).append(shard)
        return leaders.values()

    async def _ask_groups(
        self, shards: Iterable[int], ask: Callable[[Sequence[int]], Coroutine[Any, Any, None]]
    ) -> None:
        """Call ``ask`` once for each group, with that group's shards. Raises Unavailable if some shards have moved."""
        answers = [ensureDeferred(ask(some)) for some in self._by_leader(shards)]
        try:
            await gather(answers)
        except Exception:
            for answer in answers:
                answer.cancel()
            raise
        if self._missing:
            raise Unavailable("some shards have moved")

    async def _find_positions(self, shards: Sequence[int]) -> None:
        """Ask a group for the current positions of its shards."""
        answer = await self._present_positions(shards)
        self.permissions.start(answer.positions, answer.readable)
        self._positions[tuple(shards)] = answer.positions

    async def _present_positions(self, shards: Sequence[int]) -> WatchAnswer:
        if self._router.is_closed:
            raise closed_error()
        from_now_on = {shard: ShardPosition(shard, FROM_NOW_ON) for shard in shards}
        answer = await self._requests.next(from_now_on, self._bounds)
        self._missing = (*self._missing, *answer.missing)
        return answer

    # Resyncs: reading the current state when changes may have been missed.

    def _begin_again(self) -> None:
        """Start a resync: discard the positions, so that new ones are requested and all keys are read."""
        self._is_outdated = False
        self._stop_waiting()
        self._positions, self._unwatched = {}, {}
        self._found.clear()
        self._present = ResyncState(self._new_scan())

    async def _read_present(self, present: ResyncState, shards: Sequence[int]) -> None:
        """Continue a resync: read the changes since the last page of keys, and then the next page."""
        if present.has_begun:
            await self._ask_groups(shards, partial(self._read_meanwhile, present))
            if self._is_outdated:
                return
        if present.scan.request is not None:
            page = await self._router.read_page(present.scan.request, timeout=PAGE_SECONDS)
            if self.permissions.were_used_for(page.permissions):
                self._found += present.take(page)
            else:
                self._is_outdated = True
        else:
            self._found += present.finish(self._last_position(), self.partial_revisions())
            self._present = None

    async def _read_meanwhile(self, present: ResyncState, shards: Sequence[int]) -> None:
        """Read the changes that were made in a group's shards during a resync, at least until the last page was read.

        That page may have come from a follower that was ahead of the leader in applying the log. This method therefore
        keeps reading until the leader's changes reach the group's current positions.
        """
        newest = (await self._present_positions(shards)).positions
        if self._missing:
            return
        positions = [self._unwatched[shard] for shard in shards]
        while True:
            page = await next_changes(self._router, self._clock, self._bounds, positions, (), AT_ONCE_SECONDS)
            if self.permissions.update([each.shard for each in page.positions], page.readable) or page.lost:
                self._is_outdated = True
                return
            present.add([change for change in page.changes if not is_omitted(change.key, self._bounds)])
            positions = [*page.positions]
            self._unwatched = {**self._unwatched, **{position.shard: position for position in positions}}
            self._missing = (*self._missing, *page.missing)
            if page.missing or all(position.revision >= newest[position.shard].revision for position in positions):
                return

    def _new_scan(self) -> KeyScan:
        scan = KeyScan("entries", self._prefix, *self._start_and_end, False, None, self._router.settings)
        scan.needs_permission = False  # ``permissions`` reports a revocation, after which the watch can continue
        return scan


def _receiver(watch: ref[KeyWatch], shards: tuple[int, ...]) -> Receive:
    """Return a callback that passes answers to a watch, and stops once the watch has been garbage-collected."""

    def receive(answer: WatchAnswer | Failure) -> bool:
        found = watch()
        return found is not None and found._on_answer(shards, answer)

    return receive


class ResyncState:
    """The state of a resync: the keys read so far, and the changes made since.

    After each page, the watch requests the changes since the previous page, because the servers' history may not last
    until all keys are read. These changes are delivered at the end of the resync. If a key was created and deleted
    without ever being returned to the program, those changes are normally omitted (see ``finish``).

    Attributes:
        scan: the position of the key scan.
        has_begun: whether the first page has been read.
    """

    def __init__(self, scan: KeyScan) -> None:
        self.scan = scan
        self.has_begun = False
        # The last page's start key, and the revisions of its keys.
        self._start = ""
        self._revisions: dict[str, int] = {}
        # The last key read. It is held back until it is known whether it completes the resync.
        self._last: Sequence[Change] = ()
        self._changes: list[ShardChange] = []
        # Maps each changed key to whether it was returned before those changes.
        self._is_returned: dict[str, bool] = {}

    def take(self, page: RangePage) -> Iterable[Change]:
        """Return the changes to deliver for a page of keys."""
        assert self.scan.request is not None
        found = [*self._last] if self.has_begun else [Change("", None, 0, None, True)]
        self.has_begun = True
        self._start = self.scan.request.bounds[0]
        entries = [Entry(*stored) for _, stored in self.scan.take(page)]
        self._revisions = {entry.key: entry.revision for entry in entries}
        found += [Change(entry.key, entry.value, entry.revision, None, True) for entry in entries]
        self._last = (found.pop(),)
        return found

    def add(self, changes: Iterable[ShardChange]) -> None:
        """Record the changes that were made since the second-to-last page was read, for ``finish`` to deliver.

        Changes that the last page already reflects, or that a future page will reflect, are skipped.
        """
        next_start = None if self.scan.request is None else self.scan.request.bounds[0]
        for change in changes:
            key = change.key
            if (next_start is not None and key >= next_start) or change.revision <= self._revisions.get(key, 0):
                continue  # a past or future page already reflects this change
            if key not in self._is_returned:
                self._is_returned[key] = key in self._revisions or (key < self._start and change.old is not None)
            self._changes.append(change)

    def finish(self, position: str, partial_revisions: Collection[tuple[int, int]] = ()) -> Iterable[Change]:
        """Return the final changes of the resync. ``position`` is the position after all of them.

        If a key was never returned to the program, its changes up to and including its last deletion are omitted.
        Deletions in ``partial_revisions``, whose changes have not all arrived, do not count for this. The program needs
        the earlier changes to know the state before such a revision.
        """
        deleted = {
            change.key: index
            for index, change in enumerate(self._changes)
            if change.new is None and (change.shard, change.revision) not in partial_revisions
        }
        changes = [
            change
            for index, change in enumerate(self._changes)
            if self._is_returned[change.key] or index > deleted.get(change.key, -1)
        ]
        return convert_last([replace(last, complete=True) for last in self._last], changes, position)
