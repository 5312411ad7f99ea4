"""How the idle workers of a partitioned queue wait for jobs.

They compete for the idle lock of the first partition that is not down. Its holder, the *watcher*, watches every section
(partition_search). When jobs appear, it wakes other workers by writing partition numbers into their lock keys. It takes
a job itself only if no other worker does, because the next watcher has to make requests to every group.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import chain, repeat
from typing import Final, TypeVar

from twisted.internet.defer import TimeoutError, ensureDeferred

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import Lease
from twisted_kv.client.calls.transactions import Is, Put
from twisted_kv.client.coordination.locks import NUMBER_MAX, Lock, QueuePosition, first_of
from twisted_kv.client.coordination.partition_search import PartitionSearch, Section, Survey
from twisted_kv.client.coordination.watch_requests import Positions, WatchRequests
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import KVError
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.operations import to_number
from twisted_kv.state_machine.transactions import READ_STEP, ByAge, Step, Transaction

T = TypeVar("T")

WAKE_MAX: Final = 32
"""The most workers that the watcher wakes at a time."""


class _Woken(Exception):
    """Ends a wait for the idle lock, because the watcher has found a job in ``partition``."""

    def __init__(self, partition: int) -> None:
        self.partition = partition


def _after(result: T, clean_up: Callable[[], object]) -> T:
    """A callback that replaces ``finally``, which would also run when a waiting coroutine is garbage-collected."""
    clean_up()
    return result


class _WatcherLock(Lock):
    """The idle lock of a partitioned queue. Its holder can wake the waiting workers."""

    _leave_seconds = 0.0

    def __init__(self, clerk: KeyCalls, requests: WatchRequests, prefix: str, ttl: float) -> None:
        super().__init__(clerk, requests, prefix, ttl, None)
        self._chosen: set[str] = set()

    async def wake(self, jobs: Mapping[int, int]) -> bool:
        """Wake a worker for each job, given the number of jobs by partition. Return whether any worker was woken.

        The newest workers are chosen, because few others are watching their keys.
        """
        newest = Step(READ_STEP, self._prefix, end=end_of_prefix(self._prefix), by_age=ByAge(WAKE_MAX, NUMBER_MAX))
        (found,) = (await self._router.read_steps(self._prefix, Transaction((), (newest,)))).results
        entries = sorted([Entry(*stored) for stored in found], key=lambda entry: -entry.created)
        self._chosen &= {entry.key for entry in entries}
        asleep = [each for each in entries if each.created > self.token and not each.value]
        partitions = chain(*[repeat(partition, count) for partition, count in jobs.items()])
        chosen = [*zip([each for each in asleep if each.key not in self._chosen], partitions, strict=False)]
        self._chosen.update(entry.key for entry, _ in chosen)
        writes = [
            self._router.transact([Is(key, revision=revision)], [Put(key, str(partition), keep_ttl=True)], (), None)
            for key, revision, partition in [(entry.key, entry.revision, partition) for entry, partition in chosen]
        ]
        results = await gather(writes)
        return any(results)

    async def _wait_for_change(self, position: QueuePosition, lease: Lease, seconds: float) -> None:
        own = await self._watch(self._key_of(lease), position.token)

        async def wait_until_woken() -> None:
            async for change in own:
                if change.value:
                    raise _Woken(to_number(change.value) or 0)

        waits = [ensureDeferred(super()._wait_for_change(position, lease, seconds)), ensureDeferred(wait_until_woken())]
        await first_of(waits).addBoth(_after, own.close)


class IdleWorker:
    """One wait for a job of a partitioned queue.

    Attributes:
        partitions: after ``wait``, the partitions to try. If there are none, the search may have new credits.
    """

    def __init__(self, clerk: KeyCalls, requests: WatchRequests, search: PartitionSearch, ttl: float) -> None:
        self.partitions: Sequence[int] = ()
        self._search = search
        self._queue = search.queue
        self._clock = requests.clock
        # Workers may disagree about which groups are down. The queue then has several watchers, which is harmless.
        self._lock_partition = next((each for each in range(search.layout.size) if not self._queue.is_down(each)), 0)
        self._lock = _WatcherLock(clerk, requests, f"{self._queue.prefix(self._lock_partition)}idle/", ttl)

    async def wait(self) -> None:
        """Wait until a job may be available."""
        try:
            await self._lock.acquire()
        except _Woken as woken:
            self.partitions = [woken.partition % self._search.layout.size]
            return
        sections = [section for section in self._search.sections() if not self._queue.is_down(section[0])]
        watching = first_of([ensureDeferred(self._watch(section)) for section in sections])
        await watching.addBoth(_after, self._lock.release)

    async def _watch(self, section: Section) -> None:
        """Offer a section's jobs to other workers. Return when this worker must try the section itself."""
        search = self._search
        positions: Positions | None = None
        while True:
            if (changed := search.resume_watch(section)) is not None:
                positions = await changed
                continue
            positions = positions or await search.read_positions(section)
            jobs = (await self._survey(section)).jobs
            if jobs is None:  # a transaction may have locked some keys, which does not delay a take
                self.partitions = search.shuffled(section)
                return
            if not (offered := {partition: count for partition, count in jobs.items() if count}):
                positions = await search.watch(section, positions, is_empty=True)
                continue
            if not await self._offer(offered):
                return
            search.drop_credits()
            try:
                changed = search.watch(section, positions, is_empty=False)
                positions = await changed.addTimeout(search.patience(section[0]), self._clock)
            except TimeoutError:  # the woken workers may be dead
                self.partitions = search.shuffled([*offered])
                return

    async def _survey(self, section: Section) -> Survey:
        """Return a survey that has started after this call, or one that is overdue."""
        search = self._search
        earlier = search.survey_count
        while True:
            survey = search.survey(section)
            while not survey.has_ended:
                try:
                    seconds = max(0.0, survey.overdue_at - self._clock.seconds())
                    await search.survey_ended.wait().addTimeout(seconds or search.patience(section[0]), self._clock)
                except TimeoutError:
                    return survey
            if survey.error is not None:
                raise survey.error
            if survey.number > earlier:
                return survey

    async def _offer(self, jobs: Mapping[int, int]) -> bool:
        with suppress(KVError, TimeoutError):
            seconds = self._search.patience(self._lock_partition)
            return await ensureDeferred(self._lock.wake(jobs)).addTimeout(seconds, self._clock)
        return False
