"""Finds and pages through tasks for the admin. Each page reads a bounded number of keys and bytes.

There are two sources. The queues have every task that is unfinished or failed, even after its result has expired. The
result keys also have the successful ones, and their IDs sort by the time at which the tasks were enqueued.
"""

import json
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import batched, starmap
from typing import Any, Final, NamedTuple

from django.core.exceptions import ImproperlyConfigured
from django.tasks import DEFAULT_TASK_QUEUE_NAME, task_backends
from django.tasks.exceptions import InvalidTask
from msgspec.structs import replace

from twisted_kv.blocking import Overloaded, StoredJob
from twisted_kv.common.constants import MIB
from twisted_kv.django.connection import get_clerk
from twisted_kv.django.task_backend import TaskBackend
from twisted_kv.django.task_records import TaskCanceled, TaskRecord, class_path, parse_time
from twisted_kv.state_machine.keys.job_names import ID_CHARACTERS_MAX
from twisted_kv.state_machine.keys.jobs import queue_of

PAGE_TASKS: Final = 50
SEARCHED_TASKS_MAX: Final = 5000
"""One request examines at most this many results or jobs."""
SEARCHED_BYTES_MAX: Final = 32 * MIB
READ_JOBS: Final = 17
"""The values of this many jobs are read together, so that a page and the job after it take three requests."""
QUEUES_MAX: Final = 200
CHECK_SECONDS_MAX: Final = 2.0
"""After this time, the remaining results of a page are shown without looking at their jobs."""


class ListedTask(NamedTuple):
    """A task, of which the record or the job can be missing. A job without a record is not a task's."""

    alias: str
    queue: str
    id: str
    record: TaskRecord | None
    job: StoredJob | None = None

    @property
    def reference(self) -> str:
        """The argument with which ``find_task`` returns this task."""
        return f"{self.alias}/{self.queue}/{self.id}"

    @property
    def name(self) -> str:
        """The task's dotted path."""
        return "(not a task)" if self.record is None else self.record.task

    @property
    def state(self) -> str:
        """The job's state, "successful" or "canceled"."""
        if self.job is not None:
            return self.job.state
        assert self.record is not None
        if (
            self.record.status == "FAILED"
            and self.record.errors
            and self.record.errors[-1][0] == class_path(TaskCanceled)
        ):
            return "canceled"
        return "waiting" if self.record.status == "READY" else self.record.status.lower()

    @property
    def enqueued_at(self) -> Any:
        """The time at which the task was enqueued, if it is known."""
        return self.record and parse_time(self.record.enqueued_at)

    @property
    def error(self) -> str:
        """The summary of the last error, unless the task has succeeded since."""
        if self.job is not None and self.job.error:
            return self.job.error
        if self.record is None or not self.record.errors or self.state in ("successful", "canceled"):
            return ""
        return self.record.errors[-1][1].strip().rpartition("\n")[2]

    def matches(self, search: str) -> bool:
        """Return whether the ID, name, arguments or errors contain every word."""
        if not (words := search.casefold().split()):
            return True
        parts = [self.id, self.name, self.error]
        if (record := self.record) is not None:
            parts += [record.id, json.dumps([record.args, record.kwargs], ensure_ascii=False)]
            parts += [traceback for _, traceback in record.errors]
        text = " ".join(parts).casefold()
        return all(word in text for word in words)


class TaskPage(NamedTuple):
    """Some tasks.

    Attributes:
        next: the ``position`` of the next page, if there is one.
        examined: the number of tasks after which a limit stopped the search, or 0 if none did.
    """

    tasks: list[ListedTask]
    next: str = ""
    examined: int = 0


type _Examined = tuple[str, int, ListedTask | None]
"""The position after a stored task, its size, and the task if it belongs on the page."""


def our_backends() -> dict[str, TaskBackend]:
    """Return the site's task backends that use the store, by alias."""
    found = {}
    for alias in task_backends:
        with suppress(ImproperlyConfigured):  # another backend's problem
            if isinstance(backend := task_backends[alias], TaskBackend):
                found[alias] = backend
    return found


def queue_names(backend: TaskBackend) -> list[str]:
    """Return a backend's QUEUES or, if it accepts any name, the queues that have keys."""
    if backend.queues:
        return sorted(backend.queues)
    names, start, stored_prefix = {DEFAULT_TASK_QUEUE_NAME}, "", backend.stored_name("") + "/"
    for _ in range(QUEUES_MAX):
        if (key := next(get_clerk().keys("queue/{" + stored_prefix, start=start, limit=1), None)) is None:
            break
        name, start = queue_of(key)
        own, slash, _ = name.removeprefix(stored_prefix).partition("/")
        if slash:  # skip all of a queue's other partitions, or all queues of another backend
            start = "queue/{" + stored_prefix + own + "0"
        elif own:
            names.add(own)
    return sorted(names)


def find_task(reference: str, *, needs_job: bool = False) -> ListedTask | None:
    """Return a task with its result and its job, or None if it has neither.

    Unless ``needs_job`` is set, the result alone is returned if the queue has too many overdue jobs to search.
    """
    alias, _, rest = reference.partition("/")
    queue, _, id = rest.partition("/")
    if (backend := our_backends().get(alias)) is None or not 0 < len(id) <= ID_CHARACTERS_MAX:
        return None
    record = backend.find_record(id, is_enqueued=False)
    if record is not None and record.queue != queue:
        return None
    is_ours = record is not None or queue in queue_names(backend)
    try:
        job = backend.job_queue(queue).find((record and record.job_id) or id) if is_ours else None
    except Overloaded:
        if needs_job or record is None:
            raise
        job = None
    if record is None and job is not None and (message := _decode(job.value)) is not None:
        record = backend.find_record(message.id, is_enqueued=False) or message
    return None if record is None and job is None else ListedTask(alias, queue, id, record, job)


def list_jobs(backend: TaskBackend, queues: Sequence[str], state: Any, search: str, position: str) -> TaskPage:
    """Return a page of the tasks whose jobs are in a state. ``position`` is the number of jobs to skip."""
    skipped = min(int(position), SEARCHED_TASKS_MAX) if position.isdecimal() and len(position) < 10 else 0
    limit = SEARCHED_TASKS_MAX if search else min(skipped + PAGE_TASKS + 1, SEARCHED_TASKS_MAX)
    located: list[tuple[str, StoredJob]] = []
    for queue in queues:
        if left := limit - len(located):
            located += [(queue, job) for job in backend.job_queue(queue).locate(state, left)]

    def examine() -> Iterator[_Examined]:
        nonlocal skipped
        for some in batched(located[skipped:], READ_JOBS, strict=False):
            values = get_clerk().get_many([job.value for _, job in some])
            for queue, job in some:
                if (value := values.get(job.value)) is not None:  # the job may have ended since
                    skipped += 1
                    task = ListedTask(backend.alias, queue, job.id, _decode(value), replace(job, value=value))
                    yield str(skipped), len(value), task if task.matches(search) else None

    page = _fill_page(examine())
    if page.next or len(located) < limit:
        return page
    # Below the maximum, the page has room only because some jobs have ended since they were located.
    return page._replace(examined=limit) if limit == SEARCHED_TASKS_MAX else page._replace(next=str(skipped))


def list_results(backend: TaskBackend, queue: str, only_successful: bool, search: str, position: str) -> TaskPage:
    """Return a page of the tasks that have results, newest first. ``position`` is the last ID that was examined."""

    def examine(id: str, stored: Any) -> _Examined:
        if "/" in id or (record := _decode(stored)) is None:  # another backend's
            return id, len(stored), None
        task = ListedTask(backend.alias, record.queue, id, record)
        is_selected = queue in ("", record.queue) and (task.state == "successful" or not only_successful)
        return id, len(stored), task if is_selected and task.matches(search) else None

    exact = backend.find_record(search, is_enqueued=False)
    results = _results_before(backend, position) if exact is None else [(exact.id, exact.encode())]
    page = _fill_page(starmap(examine, results))
    return page._replace(tasks=_checked(page.tasks))


def _fill_page(candidates: Iterable[_Examined]) -> TaskPage:
    found: list[ListedTask] = []
    position, total_bytes = "", 0
    for count, (after, size, task) in enumerate(candidates):
        if len(found) == PAGE_TASKS:
            return TaskPage(found, position)
        if count == SEARCHED_TASKS_MAX or total_bytes >= SEARCHED_BYTES_MAX:
            return TaskPage(found, position, count)
        position, total_bytes = after, total_bytes + size
        if task is not None:
            found.append(task)
    return TaskPage(found)


def _results_before(backend: TaskBackend, position: str) -> Iterator[tuple[str, Any]]:
    """Yield IDs and results, newest first. All results of another backend count as one, with the ID "ALIAS/"."""
    prefix, limit = backend.result_key("") + "/", PAGE_TASKS + 1  # enough unless some tasks are left out
    while True:
        end = prefix + position if position else None
        for key, stored in get_clerk().items(prefix, end=end, reverse=True, limit=limit):
            id, slash, _ = key.removeprefix(prefix).partition("/")
            yield (position := id + slash), stored
            if slash:
                break
        else:
            if limit == SEARCHED_TASKS_MAX + 1:
                return
            limit = SEARCHED_TASKS_MAX + 1


def _checked(tasks: list[ListedTask]) -> list[ListedTask]:
    """Add the jobs of unsuccessful tasks, which may have been retried, delayed or canceled."""
    deadline = time.monotonic() + CHECK_SECONDS_MAX
    return [
        task if task.state == "successful" or time.monotonic() > deadline else find_task(task.reference) or task
        for task in tasks
    ]


def _decode(stored: Any) -> TaskRecord | None:
    try:
        return TaskRecord.decode(stored)
    except InvalidTask:
        return None
