"""The driver of a job: gives Dask the tasks that measure, map and reduce, and passes the results to the output."""

import sqlite3
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from operator import itemgetter
from typing import Any, Final

from dask.bag import Bag
from distributed import Client, Future, KilledWorker, as_completed, futures_of
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, KEY_BYTES_MAX, VALUE_BYTES_CEILING
from twisted_kv.errors import BadRequest, KVError
from twisted_kv.mapreduce import partitions
from twisted_kv.mapreduce.functions import Functions, JobFailed, Map, Reduce, decode_results, describe
from twisted_kv.mapreduce.output import Replaced, check_prefixes, open_output
from twisted_kv.mapreduce.workers import dask_client
from twisted_kv.settings.credentials import Credentials
from twisted_kv.state_machine.rows import Value
from twisted_kv.transport.endpoints import Endpoints

TASKS_PER_THREAD: Final = 4
RESULT_BYTES_MAX: Final = VALUE_BYTES_CEILING - 3 * KEY_BYTES_MAX
"""A result must fit into a transaction together with its own key and the lock's key."""


def run(
    controllers: Endpoints | None,
    map: Map,
    reduce: Reduce,
    *,
    source: str,
    into: str,
    scheduler: str | None = None,
    workers: int | None = None,
    credentials: Credentials | None = None,
    timeout: float = CALL_TIMEOUT_SECONDS,
    progress: bool = True,
    allow_empty: bool = False,
    replace: bool = False,
) -> Replaced:
    """Run a job over the keys under the prefix ``source``, and replace the keys under ``into`` with its results.

    Args:
        controllers, credentials, timeout: the same as for a Clerk. Workers need access to the same endpoints and files.
        map: a function that takes a key and its value, and yields (intermediate key, value) pairs. Intermediate keys
            must be text.
        reduce: a function that takes an intermediate key and the list of its values. The result is stored under
            ``into`` followed by that key. Text and bytes are stored as is, None is skipped, and anything else is stored
            as JSON.
        scheduler: the address of a Dask scheduler. By default, the call starts local workers.
        workers: the number of local workers to start. Defaults to one per core.
        progress: whether to show progress bars when standard error is a terminal.
        allow_empty: whether a job with no results may succeed, which deletes all keys under ``into``.
        replace: whether the job may delete or overwrite keys under ``into`` that are not results of earlier jobs.

    Raises:
        JobFailed: a function failed, Dask could not run it, or there are no results.
        BadRequest: an argument is invalid, no key starts with ``source``, or ``into`` has other keys than results.
        Unavailable: another job is writing to this prefix, or the store is not responding.
        OutcomeUnknown: the keys under ``into`` may be partly replaced. All other errors leave them unchanged.

    The values for a key are ordered by source key, and then in the order in which ``map`` yielded them. Each task
    reloads the functions, so tasks do not share variables. JSON results cannot contain NaN or infinity.

    A job fails if a group or the driver is unresponsive for three times ``timeout``. If a driver is killed, new jobs
    with the same ``into`` are rejected for the same length of time. After a single Ctrl-C, the driver finishes its
    writes.

    Workers started by this call listen on the loopback interface, accept connections only from their driver, and exit
    with it. Dask's settings apply, such as ``distributed.scheduler.allowed-failures``. Dask does not detect a function
    that blocks forever, and a job waits for as long as the given ``scheduler`` has no workers. A lost local worker is
    replaced. If replacements fail to start, the job continues on the other workers, and fails when none is left.
    """
    try:
        check_prefixes(source, into)
        _check_workers(scheduler, workers)
        store = partitions.ClerkArguments(controllers, credentials, timeout)
        with store.connect() as clerk, _progress_bars(progress) as bars:
            configuration = clerk.configuration()
            shards = len(configuration.shards)
            functions = Functions(map, reduce, into, min(configuration.value_bytes_max, RESULT_BYTES_MAX))
            if not any(clerk.keys(source, limit=1)):
                raise BadRequest(
                    f"no key that this client may read begins with {source!r}: correct the source, or the "
                    "rights of the user"
                )
            with open_output(
                clerk, into, shards, store.outage_seconds, replace, configuration.value_bytes_max
            ) as output:
                with _dask_errors(), dask_client(scheduler, workers) as client:
                    output.add(_compute(client, store, source, shards, functions, bars))
                if not output.count() and not allow_empty:
                    raise JobFailed(
                        f"the job has no results, so {into!r} was left as it is: map yielded nothing, or reduce always "
                        "returned None. If this is intended, use --allow-empty, or allow_empty=True"
                    )
                bar = bars.add_task("write", total=None)
                return output.replace(lambda done, total: bars.update(bar, completed=done, total=total))
    except sqlite3.Error as error:
        raise JobFailed(f"the results cannot be kept in a temporary file (see TMPDIR): {error}") from None
    except KVError as error:
        raise error.with_traceback(None) from None  # the text says all that concerns the user


def _compute(
    client: Client, store: partitions.ClerkArguments, source: str, shards: int, functions: Functions, bars: Progress
) -> Iterator[tuple[str, Value]]:
    """Yield the keys and values to store."""
    if not client.nthreads() and sys.stderr is not None:
        sys.stderr.write("twisted-kv: the scheduler has no workers; the job waits for them\n")
    measuring = _start(client, partitions.measure(store, source, shards))
    found = [partition for task in _finished(measuring, "measure", bars) for partition in task.result()]
    runs = partitions.combine(found, TASKS_PER_THREAD * max(1, sum(client.nthreads().values())))
    mapped = client.persist(partitions.read(store, runs, partial(functions.map, tasks=len(runs))))
    reducing = _start(client, mapped.groupby(itemgetter(0), shuffle="tasks").map_partitions(functions.reduce))
    mapping = as_completed(futures_of(mapped), loop=client.loop)
    del mapped  # Dask keeps the result of a task as long as its future exists
    for _ in _finished(mapping, "map", bars):
        pass
    for task in _finished(reducing, "reduce", bars):
        yield from decode_results(task.result())


def _start(client: Client, bag: Bag) -> as_completed:
    return as_completed(futures_of(client.persist(bag)), loop=client.loop)


def _finished(tasks: as_completed, title: str, bars: Progress) -> Iterator[Future[Any]]:
    """Yield each task when it has finished; raise the error of the first that fails."""
    for task in bars.track(tasks, total=tasks.count(), description=title):
        if task.status in ("error", "cancelled"):
            task.result()
        yield task


def _check_workers(scheduler: str | None, workers: Any) -> None:
    if workers is not None and scheduler is not None:
        raise BadRequest("give a scheduler or a number of workers, not both: a scheduler has its own workers")
    if workers is not None and (not isinstance(workers, int) or workers < 1):
        raise BadRequest(f"the number of workers is a whole number from 1 on, not {workers!r}")


@contextmanager
def _dask_errors() -> Iterator[None]:
    """Raise JobFailed in place of the errors of Dask."""
    try:
        yield
    except KVError, sqlite3.Error:
        raise
    except KilledWorker as error:
        raise JobFailed(
            f"{error.allowed_failures + 1} workers died during the same task: a function may crash its process, "
            "or need more memory than a worker has"
        ) from None
    except Exception as error:
        raise JobFailed(f"Dask failed: {describe(error)}") from None


def _progress_bars(is_wanted: bool) -> Progress:
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeElapsedColumn())
    is_shown = is_wanted and sys.stderr is not None and sys.stderr.isatty()
    return Progress(*columns, console=Console(stderr=True, quiet=not is_shown), disable=not is_shown)
