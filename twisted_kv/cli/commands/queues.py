"""``twisted-kv queue``: adds, lists and changes jobs, and runs a program for each job."""

import sys
import time
from collections.abc import Callable, Sequence
from math import inf
from tempfile import TemporaryFile
from typing import Any

import click
import msgspec

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, pass_clients, run_with_clients
from twisted_kv.cli.command_runner import ExitStatus, error_line, write_error
from twisted_kv.cli.commands.coordination import COORDINATION, TTL_SECONDS, Duration
from twisted_kv.cli.options import ConnectionOptions, IntegerRange, NumberRange, pass_connection_options, read_value
from twisted_kv.cli.run_under_lock import TOKEN_VARIABLE, Interrupted, despite_interrupt, find_program, run_guarded
from twisted_kv.client.batching.pending_calls import SECONDS_MAX
from twisted_kv.client.calls.transactions import queue_prefix
from twisted_kv.client.coordination.job_queue import Job
from twisted_kv.client.coordination.stored_jobs import JOB_STATES, JobState, StoredJob
from twisted_kv.client.coordination.stored_queue import count_queues
from twisted_kv.errors import LeaseLost
from twisted_kv.state_machine.keys.job_names import PRIORITY_MAX


@COORDINATION.group()
def queue() -> None:
    """Add, list, cancel and run queued jobs.

    \b
    twisted-kv queue list
    twisted-kv queue add images "resize 7.png"
    twisted-kv queue work images -- ./resize.sh
    """


@queue.command("list")
@click.argument("name", required=False)
@pass_clients
async def list_queues(options: ConnectionOptions, clients: CommandClients, name: str | None) -> int:
    """Print job counts by state, for the queue NAME or all queues.

    "oldest" is the age of the oldest job that is due and has not finished or failed.

    \b
    twisted-kv queue list
    twisted-kv queue list images --json
    """
    if name is None:
        found = await count_queues(clients.clerk, inf, options.timeout_seconds)
    else:
        found = {name: await clients.clerk.queue(name).counts(timeout=options.timeout_seconds)}
    rows = []
    for each, counts in found.items():
        if options.as_json:
            render.write_json({"name": each, **msgspec.structs.asdict(counts)})
        numbers = [str(getattr(counts, state)) for state in JOB_STATES]
        age = f"{counts.oldest_seconds:.0f} s" if counts.oldest_seconds else "-"
        rows.append([render.one_line(each), *numbers, age])
    for line in () if options.as_json else render.columns(["queue", *JOB_STATES, "oldest"], rows):
        render.write_line(line)
    return ExitStatus.DONE


@queue.command()
@click.argument("name")
@click.option("--state", type=click.Choice(JOB_STATES), help="List only jobs in this state.")
@click.option("--limit", type=IntegerRange(0), help="Maximum number of jobs.")
@click.option("--long", "is_long", is_flag=True, help="Print the full table even to a pipe or file.")
@pass_clients
async def jobs(
    options: ConnectionOptions,
    clients: CommandClients,
    name: str,
    state: JobState | None,
    limit: int | None,
    is_long: bool,
) -> int:
    """List the jobs in the queue NAME.

    On a terminal, prints a table that includes priorities, each delayed job's due time, and each failed job's time,
    worker and traceback. Otherwise, each line has the ID, state, attempts, value and last error.

    \b
    twisted-kv queue jobs images --state failed
    twisted-kv queue jobs images --long | less
    """
    found = await clients.clerk.queue(name).jobs(state, limit=limit, timeout=options.timeout_seconds)
    if not found:
        await _report_unknown_queue(options, clients, name)
    elif options.as_json:
        for job in found:
            facts = msgspec.structs.asdict(job)
            value = facts.pop("value")
            render.write_json(facts | render.json_value(value))
    elif is_long or sys.stdout.isatty():
        _write_table(found)
    else:
        for job in found:
            cells = [job.id, job.state, str(job.attempts), job.value, *([job.error] if job.error else [])]
            render.write_line("\t".join(map(render.one_line, cells)))
    return ExitStatus.DONE


async def _report_unknown_queue(options: ConnectionOptions, clients: CommandClients, name: str) -> None:
    """Warn if a queue has no keys at all, which is the only sign of a misspelt name."""
    prefix = queue_prefix("queue", name)
    if not await clients.clerk.count(prefix, timeout=options.timeout_seconds):
        write_error(f"the queue {name!r} has no jobs and no workers; twisted-kv queue list shows the others")


def _write_table(found: Sequence[StoredJob]) -> None:
    rows = []
    for job in found:
        moment = job.failed_at if job.delay is None else time.time() + job.delay
        shown = "-" if moment is None else time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(moment))
        cells = job.id, job.state, str(job.priority), str(job.attempts), shown, job.worker or "-", job.value
        rows.append([*map(render.one_line, cells)])
    header, *lines = render.columns(
        ["id", "state", "priority", "attempts", "due or failed at", "worker", "value"], rows
    )
    render.write_line(header)
    for job, line in zip(found, lines, strict=True):
        render.write_line(line)
        for text in (job.traceback or job.error or "").splitlines():
            render.write_line("    " + render.one_line(text))


@queue.command()
@click.argument("name")
@click.argument("value")
@click.option("--delay", type=Duration(), metavar="TIME", help="Delay the job by this long: 90, 30m, 12h, 7d.")
@click.option("--id", "id", metavar="ID", help="Do nothing if a job with this ID was added in the last day.")
@click.option(
    "--priority",
    type=IntegerRange(-PRIORITY_MAX, PRIORITY_MAX),
    default=0,
    metavar="N",
    help="Workers take jobs with a higher priority first (default 0).",
)
@pass_connection_options
def add(options: ConnectionOptions, name: str, value: str, delay: float | None, id: str | None, priority: int) -> int:
    """Add a job to the queue NAME, and print its ID.

    Use - as VALUE to read standard input: as text if it is valid UTF-8, otherwise as bytes.

    \b
    twisted-kv queue add mail "remind order 17" --delay 12h --id order-17
    """
    content = read_value(value)

    async def work(clients: CommandClients) -> int:
        put = clients.clerk.queue(name).put
        added = await put(content, delay=delay or 0, id=id, priority=priority, timeout=options.timeout_seconds)
        _write(options, "id", added)
        return ExitStatus.DONE

    return run_with_clients(options, work)


@queue.command()
@click.argument("name")
@click.argument("ids", metavar="ID...", nargs=-1, required=True)
@pass_clients
async def cancel(options: ConnectionOptions, clients: CommandClients, name: str, ids: tuple[str, ...]) -> int:
    """Remove waiting, delayed or failed jobs.

    Exits with 1 if any of the jobs is running, finished or unknown.

    \b
    twisted-kv queue cancel mail order-17
    """
    return await _change(options, clients.clerk.queue(name).cancel, ids, "cancelled", "is running, done or unknown")


@queue.command()
@click.argument("name")
@click.argument("ids", metavar="[ID]...", nargs=-1)
@click.option("--all", "everything", is_flag=True, help="Retry all failed jobs, and print the count.")
@pass_connection_options
def retry(options: ConnectionOptions, name: str, ids: tuple[str, ...], everything: bool) -> int:
    """Requeue failed jobs, and reset their attempt counts.

    Exits with 1 if any of the jobs has not failed.

    \b
    twisted-kv queue retry mail order-17
    twisted-kv queue retry mail --all
    """
    if everything == bool(ids):
        raise click.UsageError("give either the ids of jobs or --all")

    async def work(clients: CommandClients) -> int:
        failed = clients.clerk.queue(name)
        if ids:
            return await _change(options, failed.retry, ids, "retried", "is not among the failed ones")
        _write(options, "count", count := await failed.retry_all(timeout=options.timeout_seconds))
        if not count:
            await _report_unknown_queue(options, clients, name)
        return ExitStatus.DONE

    return run_with_clients(options, work)


async def _change(
    options: ConnectionOptions, call: Callable[..., Any], ids: Sequence[str], done: str, refusal: str
) -> int:
    """Call a queue method for each job ID, report the results, and return the exit status."""
    status = ExitStatus.DONE
    for id in ids:
        if not (is_done := await call(id, timeout=options.timeout_seconds)):
            status = ExitStatus.NO
        if options.as_json:
            render.write_json({"id": id, done: is_done})
        elif not is_done:
            write_error(f"the job {id!r} {refusal}")
    return status


@queue.command()
@click.argument("name")
@pass_clients
async def clear(options: ConnectionOptions, clients: CommandClients, name: str) -> int:
    """Remove all jobs from the queue NAME, and print the count.

    This includes delayed, failed and running jobs. Workers are not interrupted.

    \b
    twisted-kv queue clear images
    """
    _write(options, "count", await clients.clerk.queue(name).clear(timeout=options.timeout_seconds))
    return ExitStatus.DONE


@queue.command()
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--attempts-max", type=IntegerRange(1), metavar="N", help="Mark a job as failed after this many attempts."
)
@click.option(
    "--failed-ttl",
    type=NumberRange(0, SECONDS_MAX, min_open=True),
    metavar="SECONDS",
    help="Delete failed jobs after this long.",
)
@click.option(
    "--wait",
    type=NumberRange(0, SECONDS_MAX, max_open=True),
    metavar="SECONDS",
    help="Exit with 0 after this long without a job; 0 exits as soon as no job is waiting.",
)
@click.option(
    "--ttl",
    type=NumberRange(0, SECONDS_MAX, min_open=True),
    default=TTL_SECONDS,
    metavar="SECONDS",
    help=f"If this worker dies, reassign its job after this long (default {TTL_SECONDS:g}).",
)
@pass_connection_options
def work(
    options: ConnectionOptions,
    name: str,
    command: tuple[str, ...],
    attempts_max: int | None,
    failed_ttl: float | None,
    wait: float | None,
    ttl: float,
) -> int:
    """Run COMMAND for each job in the queue NAME, one at a time.

    COMMAND receives the job's value on standard input, and the environment variables TWISTED_KV_JOB_ID,
    TWISTED_KV_ATTEMPT and TWISTED_KV_TOKEN. If it exits with 0, the job is done; otherwise the job is retried after a
    delay. Ctrl-C and SIGTERM are forwarded to COMMAND, and the job is requeued unless COMMAND then exits with 0. As
    with "lock", COMMAND is terminated before another worker can take the job.

    \b
    twisted-kv queue work images --attempts-max 5 -- ./resize.sh
    """
    find_program(command)

    async def do_jobs(clients: CommandClients) -> int:
        clients.clerk.timeout = options.timeout_seconds
        waiting = clients.clerk.queue(name, ttl=ttl, attempts_max=attempts_max, failed_ttl=failed_ttl)
        # A worker waits for its servers indefinitely, so it would not report wrong endpoints.
        await clients.clerk.configuration()
        while (job := await waiting.next(wait=wait)) is not None:
            try:
                await _do(job, command)
            except LeaseLost as error:
                write_error(error_line(error))
        return ExitStatus.DONE

    return run_with_clients(options, do_jobs, endless=True)


async def _do(job: Job, command: Sequence[str]) -> None:
    variables = {
        "TWISTED_KV_JOB_ID": job.id.replace("\0", "%00"),
        "TWISTED_KV_ATTEMPT": str(job.attempt),
        TOKEN_VARIABLE: str(job.token),
    }
    async with job:
        with TemporaryFile() as value:
            value.write(job.value.encode() if isinstance(job.value, str) else job.value)
            value.seek(0)
            try:
                status = await run_guarded(job.lease, "job", command, variables, value.fileno())
            except Interrupted as stop:
                error = f"the worker was stopped, and {command[0]} has ended with status {stop.status}"
                await (job.give_back(error=error) if stop.status else job.finish())
                raise
        if status:
            error = f"{command[0]} has ended with status {status}"
            write_error(f"attempt {job.attempt} of the job {job.id!r} has failed: {error}")
        await despite_interrupt(job.leave_block(Exception, error) if status else job.finish())


def _write(options: ConnectionOptions, field: str, value: str | int) -> None:
    if options.as_json:
        render.write_json({field: value})
    else:
        render.write_line(render.one_line(str(value)))
