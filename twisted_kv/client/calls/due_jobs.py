"""Requeues jobs that have become due before new jobs are added (state_machine/keys/jobs).

A job becomes *due* when its delay ends or its worker dies. The servers move due jobs to the end of their queue only
when a worker takes a job. While all workers are busy or stopped, new jobs would therefore overtake the due jobs.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final

from twisted.internet.defer import Deferred, TimeoutError, ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.settings import CLIENT_SETTINGS, ClientSettings
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.budget import poll_seconds
from twisted_kv.common.scheduling.tasks import Occurrence
from twisted_kv.errors import KVError, NotAuthorized
from twisted_kv.state_machine.keys.jobs import job_keys, range_of_kind
from twisted_kv.state_machine.operations import DELETE, PUT
from twisted_kv.state_machine.transactions import READ_STEP, Condition, Step, Transaction, TransactionResult

CHECK_SECONDS: Final = 1.0
"""The minimum interval between a Clerk's checks of a queue, and the time limit for each check."""
CHECKING_SHARE: Final = 0.1
"""A Clerk checks less often if it would otherwise keep producers waiting for more than this share of the time."""
UNREADABLE_MAX: Final = 1000
"""The number of queues for which a Clerk remembers that its user may not read them."""

Request = Callable[[str, Transaction, float], Deferred[TransactionResult]]


class DueJobs:
    """Requeues due jobs for one Clerk, using its router's ``read_steps`` and ``execute``."""

    def __init__(
        self, read: Request, execute: Request, clock: IReactorTime, settings: ClientSettings = CLIENT_SETTINGS
    ) -> None:
        self._page_jobs = settings.page_jobs
        self._read = read
        self._execute = execute
        self._clock = clock
        self._checking: dict[str, Occurrence] = {}
        # The time of each queue's next check, ordered by the time of its last check.
        self._next_checks: OrderedDict[str, float] = OrderedDict()
        self._unreadable: dict[str, None] = {}

    async def before_adding(self, prefixes: Iterable[str], deadline: float) -> None:
        """Requeue the due jobs in the queues with these prefixes, unless the queues were checked recently.

        Wait for at most CHECK_SECONDS, and for less if ``deadline`` is near.
        """
        now, waits = self._clock.seconds(), list[Deferred[None]]()
        while self._next_checks and next(iter(self._next_checks.values())) <= now:
            self._next_checks.popitem(last=False)
        for prefix in prefixes:
            if prefix in self._checking:
                waits.append(self._checking[prefix].wait())
            elif self._next_checks.get(prefix, now) <= now and prefix not in self._unreadable:
                waits.append(self._checking.setdefault(prefix, Occurrence()).wait())
                ensureDeferred(self._check(prefix, now))
        until = now + min(CHECK_SECONDS, poll_seconds(deadline - now))
        for wait in waits:
            with suppress(TimeoutError):
                await wait.addTimeout(max(0.0, until - self._clock.seconds()), self._clock)

    async def _check(self, prefix: str, began: float) -> None:
        answered_at: list[float] = []
        try:
            await self.requeue_abandoned(prefix, began + CHECK_SECONDS, answered_at.append)
        except NotAuthorized:
            self._unreadable[prefix] = None
            if len(self._unreadable) > UNREADABLE_MAX:
                del self._unreadable[next(iter(self._unreadable))]
        except KVError:
            pass  # job order is not worth failing the call
        # The wait for the first answer does not count, because a stall is no reason to check less often.
        reading_seconds = min(answered_at[-1] - answered_at[0], CHECK_SECONDS) if answered_at else 0.0
        self._next_checks[prefix] = began + max(CHECK_SECONDS, reading_seconds / CHECKING_SHARE)
        self._next_checks.move_to_end(prefix)
        self._checking.pop(prefix).happen()

    async def requeue_abandoned(
        self, prefix: str, deadline: float, on_answer: Callable[[float], None] = lambda _: None
    ) -> None:
        """Move the jobs that are marked as running but have no worker to the end of their queue.

        Stop if one of the jobs changes in the meantime, because workers are then already requeuing them.

        Args:
            on_answer: called with the time of each answer.
        """

        async def request(send: Request, when: Sequence[Condition], steps: Sequence[Step]) -> TransactionResult:
            timeout = max(1e-3, deadline - self._clock.seconds())
            result = await send(prefix, Transaction(tuple(when), tuple(steps)), timeout)
            on_answer(self._clock.seconds())
            return result

        after = ""
        while True:
            ranges = [range_of_kind(prefix, kind) for kind in ("running", "worker")]
            counting = [Step(READ_STEP, start + after, end=end, keys_max=0) for start, end in ranges]
            (running_count, _), (worker_count, _) = (await request(self._read, (), counting)).results
            if running_count <= worker_count:
                return
            listing = [Step(READ_STEP, start + after, end=end, keys_max=self._page_jobs) for start, end in ranges]
            found = (await request(self._read, (), listing)).results
            jobs, workers = (_by_name(page) for _, page in found)
            when, steps = [], []
            for name, job in jobs.items():
                if name not in workers:
                    _, waiting, _, worker = job_keys(prefix, name)
                    when += [Condition(job.key, "revision", "=", job.revision), Condition(worker, "revision", "=", 0)]
                    steps += [Step(DELETE, job.key), Step(PUT, waiting, job.value)]
            if (steps and not (await request(self._execute, when, steps)).succeeded) or len(jobs) < self._page_jobs:
                return
            after = max(jobs) + "\0"


def _by_name(page: Iterable[Any]) -> dict[str, Entry]:
    entries = [Entry(*stored) for stored in page]
    return {entry.key.rpartition("/")[2]: entry for entry in entries}
