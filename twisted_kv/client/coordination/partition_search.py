"""Finds the partitions of a queue that have jobs, for all workers of one Clerk.

A *section* is a set of partitions in one group. A *survey* counts a section's waiting jobs with one request, which
needs no log entry. Its result is a number of *credits* for each partition, and each credit pays for one take. Sections
take turns, and credits are limited, so a partition with many jobs cannot starve the others.
"""

from collections.abc import Sequence
from math import inf
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.python.failure import Failure

from twisted_kv.client.calls.queue_layouts import KnownQueue, counting
from twisted_kv.client.coordination.watch_requests import Positions, WatchAnswer, WatchRequests
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import KVError, Unavailable
from twisted_kv.state_machine.commands import FROM_NOW_ON, ShardPosition
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.jobs import range_of_kind
from twisted_kv.state_machine.transactions import READ_STEP, Step, Transaction

SECTION_PARTITIONS_MAX: Final = 16
CREDITS_MAX: Final = 16
"""The most jobs that are taken from one partition before the next section has its turn."""
PATIENCE_SECONDS: Final = 0.5
PATIENCE_WRITES: Final = 4
"""A worker turns to other partitions after PATIENCE_SECONDS plus the time of this many writes."""

Section = tuple[int, ...]


class Survey:
    """One request for the numbers of jobs in a section.

    Attributes:
        number: increases with each survey that a Clerk starts.
        overdue_at: when workers stop waiting for it.
        ended_at: when its answer or error arrived.
        jobs: the number of jobs that a worker can take, by partition. None until the answer, and after an error.
    """

    def __init__(self, number: int, overdue_at: float) -> None:
        self.number = number
        self.overdue_at = overdue_at
        self.ended_at = inf
        self.jobs: dict[int, int] | None = None
        self.error: KVError | None = None

    @property
    def has_ended(self) -> bool:
        """Whether it has an answer or an error."""
        return self.jobs is not None or self.error is not None

    @property
    def has_jobs(self) -> bool:
        """Whether it has found a job."""
        return self.jobs is not None and any(self.jobs.values())


class PartitionSearch:
    """The surveys, credits and watches for one layout of a queue.

    Attributes:
        survey_count: the number of the latest survey.
        survey_ended: happens whenever a survey ends.
        last_hit: the partition of the latest job that was taken, if any.
    """

    def __init__(self, queue: KnownQueue, requests: WatchRequests) -> None:
        self.queue = queue
        self.layout = queue.layout
        self.survey_count = 0
        self.survey_ended = Occurrence()
        self.last_hit: int | None = None
        self._requests = requests
        self._router = requests.router
        self._turn = self._router.random.getrandbits(16)
        self._prefixes = [queue.prefix(partition) for partition in range(self.layout.size)]
        self._credits: dict[int, int] = {}
        self._surveys: dict[Section, Survey] = {}
        self._watches: dict[Section, Occurrence] = {}

    def sections(self) -> list[Section]:
        """Return all sections, according to the current routes."""
        groups: dict[int, list[int]] = {}
        for partition, prefix in enumerate(self._prefixes):
            groups.setdefault(self._router.gid_of(prefix), []).append(partition)
        step = SECTION_PARTITIONS_MAX
        return [tuple(some[first : first + step]) for some in groups.values() for first in range(0, len(some), step)]

    def next_section(self, sections: Sequence[Section]) -> Section:
        """Return the section whose turn it is."""
        self._turn += 1
        return sections[self._turn % len(sections)]

    def patience(self, partition: int) -> float:
        """Return how many seconds a worker waits for a partition before it also tries others."""
        return PATIENCE_SECONDS + PATIENCE_WRITES * self._router.write_seconds(self._prefixes[partition])

    def shuffled(self, partitions: Sequence[int]) -> list[int]:
        """Return partitions in random order, so that workers rarely compete for the same job."""
        return sorted(partitions, key=lambda _: self._router.random.random())

    # Credits.

    @property
    def has_credits(self) -> bool:
        """Whether any partition is believed to have a job."""
        return bool(self._credits)

    def use_credit(self) -> int:
        """Return the next partition to take a job from. Partitions with credits take turns."""
        partition = next(iter(self._credits))
        if left := self._credits.pop(partition) - 1:
            self._credits[partition] = left
        return partition

    def drop_credits(self) -> None:
        """Discard all credits. After one has failed, another survey is cheaper than trying the others."""
        self._credits.clear()

    # Surveys.

    def survey(self, section: Section) -> Survey:
        """Return the survey of a section that is in progress, or start one."""
        if (survey := self._surveys.get(section)) is None:
            self.survey_count += 1
            overdue_at = self._router.clock.seconds() + self.patience(section[0])
            survey = self._surveys[section] = Survey(self.survey_count, overdue_at)
            ensureDeferred(self._run_survey(section, survey))
        return survey

    async def _run_survey(self, section: Section, survey: Survey) -> None:
        kinds, key = ("waiting", "running", "worker"), self.queue.layout_key(section[0])
        steps = [counting(range_of_kind(self._prefixes[each], kind)) for each in section for kind in kinds]
        try:
            reading = self._router.read_steps(key, Transaction((), (Step(READ_STEP, key), *steps)))
            copy, *counted = (await reading).results
            if (value := copy and Entry(*copy).value) != self.layout.value:
                await self.queue.correct(value, self._router.deadline_after(None))
        except KVError as error:
            survey.error = error
        else:
            counts = iter([count for count, _ in counted])
            survey.jobs = {
                partition: waiting + max(0, running - workers)  # a take requeues abandoned and due jobs
                for partition, waiting, running, workers in zip(section, counts, counts, counts, strict=True)
            }
            for partition in self.shuffled([partition for partition, count in survey.jobs.items() if count]):
                self._credits[partition] = min(survey.jobs[partition], CREDITS_MAX)
        survey.ended_at = self._router.clock.seconds()
        del self._surveys[section]
        self.survey_ended.happen()

    # Watches.

    async def read_positions(self, section: Section) -> Positions:
        """Return the current positions of a section's shards. Raises Unavailable if some of them have moved."""
        shards = sorted({shard_of(self._prefixes[each], self._router.known_shards) for each in section})
        now = {shard: ShardPosition(shard, FROM_NOW_ON) for shard in shards}
        answers = await gather([ensureDeferred(self._requests.next(now, self._bounds(each))) for each in section])
        if missing := now.keys() - answers[0].positions.keys():
            await self._router.find_again(missing, self._router.deadline_after(None))
            raise Unavailable("some partitions have moved")
        return answers[0].positions

    def resume_watch(self, section: Section) -> Deferred[Positions | None] | None:
        """Like ``watch``, if the section has not changed since it was found to be empty. Otherwise, return None."""
        changed = self._watches.get(section)
        return None if changed is None else changed.wait()

    def watch(self, section: Section, positions: Positions, is_empty: bool) -> Deferred[Positions | None]:
        """Wait until a job of the section changes its state. Fires with the new positions, or None if they are unknown.

        One request covers all partitions of the section. It continues until its next answer even if the wait is
        canceled. A worker that returns after a job therefore makes no requests for the sections that stayed empty.
        """
        changed = Occurrence()

        def receive(answer: WatchAnswer | Failure) -> bool:
            is_valid = isinstance(answer, WatchAnswer) and not answer.is_last
            if isinstance(answer, WatchAnswer) and is_valid and not answer.changes and changed.is_awaited:
                return True
            for each in waits:
                each.cancel()
            if self._watches.get(section) is changed:
                del self._watches[section]
            changed.happen(answer if isinstance(answer, Failure) else answer.positions if is_valid else None)
            return False

        waits = [self._requests.wait(positions, self._bounds(each), receive) for each in section]
        if is_empty:
            self._watches[section] = changed
        waiting: Deferred[Any] = changed.wait()
        return waiting

    def _bounds(self, partition: int) -> tuple[str, str]:
        """Return the range of a partition's ``waiting`` and ``worker`` keys, which excludes the jobs' values."""
        prefix = self._prefixes[partition]
        return range_of_kind(prefix, "waiting")[0], range_of_kind(prefix, "worker")[1]
