"""``twisted-kv queue``: adds, lists and changes jobs, and runs a program for each job."""

from __future__ import annotations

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
from twisted_kv.cli.run_under_lock import TOKEN_VARIABLE, find_program, run_guarded
from twisted_kv.client.batching.pending_calls import SECONDS_MAX
from twisted_kv.client.coordination.job_queue import Job
from twisted_kv.client.coordination.stored_jobs import JOB_STATES, JobState, count_queues
from twisted_kv.errors import LeaseLost


@COORDINATION.group()
def queue() -> None:
    """Add, list, cancel and do the jobs of queues.

    \b
    twisted-kv queue list
    twisted-kv queue add images "resize 7.png"
    twisted-kv queue work images -- ./resize.sh
    """


@queue.command("list")
@click.argument("name", required=False)
@pass_clients
async def list_queues(options: ConnectionOptions, clients: CommandClients, name: str | None) -> int:
    """Print the number of jobs in each state, of the queue NAME or of all queues.

    "oldest" is the age of the oldest job that is due, and neither done nor failed.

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
@click.option("--state", type=click.Choice(JOB_STATES), help="Print only the jobs in this state.")
@click.option("--limit", type=IntegerRange(0), help="Print so many at most.")
@pass_clients
async def jobs(
    options: ConnectionOptions, clients: CommandClients, name: str, state: JobState | None, limit: int | None
) -> int:
    """Print the jobs of the queue NAME.

    Each line has the id, the state, the attempts and the value, and for a failed job its last error.

    \b
    twisted-kv queue jobs images --state failed
    """
    for job in await clients.clerk.queue(name).jobs(state, limit=limit, timeout=options.timeout_seconds):
        if options.as_json:
            facts = {"id": job.id, "state": job.state, "attempts": job.attempts, "delay": job.delay}
            render.write_json({**facts, "error": job.error, **render.json_value(job.value)})
        else:
            cells = [job.id, job.state, str(job.attempts), job.value, *([job.error] if job.error else [])]
            render.write_line("\t".join(map(render.one_line, cells)))
    return ExitStatus.DONE


@queue.command()
@click.argument("name")
@click.argument("value")
@click.option("--delay", type=Duration(), metavar="TIME", help="Run it after this time: 90, 30m, 12h, 7d.")
@click.option("--id", "id", metavar="ID", help="Add nothing if a job with this id was added within a day.")
@pass_connection_options
def add(options: ConnectionOptions, name: str, value: str, delay: float | None, id: str | None) -> int:
    """Add a job to the queue NAME, and print its id.

    If VALUE is -, standard input is read: as text if it is UTF-8, otherwise as bytes.

    \b
    twisted-kv queue add mail "remind order 17" --delay 12h --id order-17
    """
    content = read_value(value)

    async def work(clients: CommandClients) -> int:
        added = await clients.clerk.queue(name).put(content, delay=delay or 0, id=id, timeout=options.timeout_seconds)
        _write(options, "id", added)
        return ExitStatus.DONE

    return run_with_clients(options, work)


def _add_change(verb: str, done: str, refusal: str, help_text: str) -> None:
    """Add a command that calls a method of the queue with each of some ids."""

    @queue.command(verb, help=f"{help_text}\n\n\b\ntwisted-kv queue {verb} mail order-17")
    @click.argument("name")
    @click.argument("ids", metavar="ID...", nargs=-1, required=True)
    @pass_clients
    async def change(options: ConnectionOptions, clients: CommandClients, name: str, ids: tuple[str, ...]) -> int:
        call: Callable[..., Any] = getattr(clients.clerk.queue(name), verb)
        status = ExitStatus.DONE
        for id in ids:
            if not (is_done := await call(id, timeout=options.timeout_seconds)):
                status = ExitStatus.NO
            if options.as_json:
                render.write_json({"id": id, done: is_done})
            elif not is_done:
                write_error(f"the job {id!r} {refusal}")
        return status


_add_change(
    "cancel",
    "cancelled",
    "is running, done or unknown",
    "Remove jobs that wait, are delayed or have failed.\n\nExits with 1 if one of them is running, done or unknown.",
)
_add_change(
    "retry",
    "retried",
    "is not among the failed ones",
    "Let failed jobs wait again, with all their attempts.\n\nExits with 1 if one of them has not failed.",
)


@queue.command()
@click.argument("name")
@pass_clients
async def clear(options: ConnectionOptions, clients: CommandClients, name: str) -> int:
    """Remove all jobs of the queue NAME, and print their number.

    This includes delayed, failed and running jobs. The workers of running jobs are not interrupted.

    \b
    twisted-kv queue clear images
    """
    _write(options, "count", await clients.clerk.queue(name).clear(timeout=options.timeout_seconds))
    return ExitStatus.DONE


@queue.command()
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--attempts-max", type=IntegerRange(1), metavar="N", help="Keep a job as failed after so many attempts.")
@click.option(
    "--wait",
    type=NumberRange(0, SECONDS_MAX, max_open=True),
    metavar="SECONDS",
    help="Exit with 0 when no job has come for this time. 0: as soon as none waits.",
)
@click.option(
    "--ttl",
    type=NumberRange(0, SECONDS_MAX, min_open=True),
    default=TTL_SECONDS,
    metavar="SECONDS",
    help=f"Another worker gets the job this long after this one has died (default {TTL_SECONDS:g}).",
)
@pass_connection_options
def work(
    options: ConnectionOptions,
    name: str,
    command: tuple[str, ...],
    attempts_max: int | None,
    wait: float | None,
    ttl: float,
) -> int:
    """Run COMMAND for each job of the queue NAME, one after the other.

    COMMAND reads the value of the job from its standard input. Its environment has TWISTED_KV_JOB_ID,
    TWISTED_KV_ATTEMPT and TWISTED_KV_TOKEN. If it exits with 0, the job is done; otherwise the job is repeated after a
    delay. Ctrl-C and SIGTERM are passed on to COMMAND, and its job waits again. COMMAND is ended as by "lock" if
    another worker could get the job.

    \b
    twisted-kv queue work images --attempts-max 5 -- ./resize.sh
    """
    find_program(command)

    async def do_jobs(clients: CommandClients) -> int:
        clients.clerk.timeout = options.timeout_seconds
        waiting = clients.clerk.queue(name, ttl=ttl, attempts_max=attempts_max)
        # A worker waits for its servers without a limit, and would not say that the endpoints are wrong.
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
            status = await run_guarded(job.lease, "job", command, variables, value.fileno())
        if status:
            error = f"{command[0]} has ended with status {status}"
            write_error(f"attempt {job.attempt} of the job {job.id!r} has failed: {error}")
            await job.leave_block(Exception, error)


def _write(options: ConnectionOptions, field: str, value: str | int) -> None:
    if options.as_json:
        render.write_json({field: value})
    else:
        render.write_line(render.one_line(str(value)))
