"""Help section "Coordination": commands that watch keys, and run programs under a lock."""

import platform
from collections.abc import Callable, Sequence
from typing import Any, Final

import click

from twisted_kv.cli import render
from twisted_kv.cli.command_clients import CommandClients, run_with_clients
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus
from twisted_kv.cli.options import ConnectionOptions, IntegerRange, NumberRange, pass_connection_options
from twisted_kv.cli.run_under_lock import find_program, run_once, run_under_lock
from twisted_kv.client.batching.pending_calls import SECONDS_MAX
from twisted_kv.client.coordination.watched_changes import Change
from twisted_kv.errors import CommandRefused

COORDINATION = cli.add_section("Coordination")
TTL_SECONDS: Final = 15.0
"""A program is terminated if its lock cannot be renewed for two thirds of this time."""
_UNITS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400}


@COORDINATION.command()
@click.argument("prefix", default="")
@click.option("--present", is_flag=True, help="Print all existing keys first.")
@click.option("--after", metavar="POSITION", help='Resume after this change (the "position" field in --json).')
@pass_connection_options
def watch(options: ConnectionOptions, prefix: str, present: bool, after: str | None) -> int:
    """Print changes to keys that start with PREFIX.

    Runs until Ctrl-C. Each line is "put KEY VALUE" or "delete KEY". A "resync" line means that changes may have been
    missed, and is followed by all existing keys.

    \b
    twisted-kv watch jobs/
    """
    if present and after is not None:
        raise click.UsageError("--present and --after exclude each other")

    async def work(clients: CommandClients) -> int:
        # A watch waits for its servers indefinitely, so it would not report wrong endpoints.
        await clients.clerk.configuration(timeout=options.timeout_seconds)
        async for change in clients.clerk.watch(prefix, after="" if present else after):
            if options.as_json:
                render.write_json(json_change(change))
            else:
                render.write_line("\t".join(text_change(change)))
        return ExitStatus.DONE

    return run_with_clients(options, work, endless=True)


def json_change(change: Change) -> dict[str, Any]:
    """Return the JSON fields of a change; the value of a deleted key is null."""
    facts = {"key": change.key, **render.json_value(change.value), "revision": change.revision} if change.key else {}
    if not change.resync:
        return facts | {"position": change.position}
    position = {"position": change.position} if change.position else {}
    return facts | {"resync": True} | ({"complete": True} if change.complete else {}) | position


def text_change(change: Change) -> Sequence[str]:
    """Return the columns of a change."""
    if not change.key:
        return ["resync"]
    key = render.one_line(change.key)
    return ["delete", key] if change.value is None else ["put", key, render.one_line(change.value)]


def _lock_options(command: Callable[..., Any]) -> Callable[..., Any]:
    wait = "Wait at most this long, then exit with 4; 0 means do not wait."
    waits = NumberRange(0, SECONDS_MAX, max_open=True)
    command = click.option("--wait", type=waits, metavar="SECONDS", help=wait)(command)
    seconds = NumberRange(0, SECONDS_MAX, min_open=True)
    ttl = f"If this process dies, others can take over after this long (default {TTL_SECONDS:g})."
    return click.option("--ttl", type=seconds, default=TTL_SECONDS, metavar="SECONDS", help=ttl)(command)


@COORDINATION.command()
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@_lock_options
@pass_connection_options
def lock(options: ConnectionOptions, name: str, command: tuple[str, ...], ttl: float, wait: float | None) -> int:
    """Run COMMAND while holding the lock NAME, and exit with its status.

    The lock is released when COMMAND's entire process group has exited. If the lock cannot be renewed, the processes
    receive SIGTERM, then SIGKILL before another client can acquire it, usually 5 s later. They are also killed if
    twisted-kv is killed. Ctrl-Z does not suspend them. COMMAND receives TWISTED_KV_TOKEN, a fencing token that
    increases with each holder.

    To run a command on only one machine, use "once".

    \b
    twisted-kv lock backup --wait 1 -- pg_dump -f all.sql
    """
    find_program(command)
    limits: dict[str, Any] = {"ttl": ttl, "wait": wait, "timeout": options.timeout_seconds}
    return run_with_clients(options, lambda clients: run_under_lock(clients.clerk.lock(name, **limits), command))


class Duration(click.ParamType):  # type: ignore[type-arg]  # of a later click than the oldest allowed
    """A time such as 90, 90s, 30m, 12h or 7d, in seconds."""

    name = "duration"

    def __init__(self, allows_zero: bool = False) -> None:
        self._allows_zero = allows_zero

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        text = str(value).strip().lower()
        number, unit = (text[:-1], _UNITS[text[-1]]) if text[-1:] in _UNITS else (text, 1)
        try:
            seconds = float(number) * unit
        except ValueError:
            seconds = -1.0
        if not (0 < seconds < SECONDS_MAX or (self._allows_zero and seconds == 0)):
            self.fail(f"{value!r} is not a time such as 30m, 12h or 7d", param, ctx)
        return seconds


@COORDINATION.command()
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option(
    "--for",
    "within",
    type=Duration(),
    required=True,
    metavar="TIME",
    help="Run once per period, such as 30m, 12h or 7d.",
)
@_lock_options
@pass_connection_options
def once(
    options: ConnectionOptions, name: str, command: tuple[str, ...], within: float, ttl: float, wait: float | None
) -> int:
    """Run COMMAND on only one machine, once per period (--for).

    The first machine to ask runs COMMAND and exits with its status. The others wait for it to finish, print which
    machine ran it, and exit with 0. If COMMAND fails or its machine dies, the next machine runs it. As with "lock",
    COMMAND is terminated before another machine can start it.

    \b
    twisted-kv once nightly --for 12h -- ./backup.sh
    """
    find_program(command)
    limits: dict[str, Any] = {"ttl": ttl, "wait": wait, "timeout": options.timeout_seconds}

    async def work(clients: CommandClients) -> int:
        job = clients.clerk.once(name, within, platform.node(), **limits)
        return await run_once(job, command, lambda done_by: _print_run(options, name, done_by))

    return run_with_clients(options, work)


def _print_run(options: ConnectionOptions, name: str, done_by: Any) -> None:
    if options.as_json:
        render.write_json({"name": name, "done_by": done_by})
    else:
        render.write_line(f"{render.one_line(name)} was run by {render.one_line(done_by)}")


@COORDINATION.command()
@click.argument("name")
@click.argument("value", required=False)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@_lock_options
@pass_connection_options
def elect(
    options: ConnectionOptions,
    name: str,
    value: str | None,
    command: tuple[str, ...],
    ttl: float,
    wait: float | None,
) -> int:
    """Wait to win the election NAME, then run COMMAND as 'lock' does.

    Other clients see VALUE. Without VALUE and COMMAND, prints the current leader's value, or exits with 1 if there is
    no leader.

    \b
    twisted-kv elect scheduler node-7 -- ./scheduler
    twisted-kv elect scheduler
    """
    if value is None:
        return run_with_clients(options, lambda clients: _print_leader(options, clients.clerk, name))
    if not command:
        raise click.UsageError("Missing argument 'COMMAND...': what to run while leading.")
    find_program(command)
    limits: dict[str, Any] = {"ttl": ttl, "wait": wait, "timeout": options.timeout_seconds}
    return run_with_clients(
        options, lambda clients: run_under_lock(clients.clerk.election(name, value, **limits), command)
    )


async def _print_leader(options: ConnectionOptions, clerk: Any, name: str) -> int:
    leader = await clerk.leader(name, timeout=options.timeout_seconds)
    if options.as_json:
        render.write_json({"name": name, **render.json_value(leader)})
    elif leader is not None:
        render.write_value(leader)
    else:
        raise CommandRefused(f"nobody leads {name!r}")
    return ExitStatus.NO if leader is None else ExitStatus.DONE


@COORDINATION.command()
@click.argument("name")
@click.option("--election", is_flag=True, help="NAME is an election.")
@click.option("--semaphore", type=IntegerRange(1), metavar="N", help="NAME is a semaphore with N slots.")
@pass_connection_options
def holders(options: ConnectionOptions, name: str, election: bool, semaphore: int | None) -> int:
    """Print the holder of the lock NAME and the number of waiters.

    Shows a holder as HOST:PID, and an election's leader by its value. Exits with 1 if there is none.

    \b
    twisted-kv holders backup
    twisted-kv holders scheduler --election
    """
    if election and semaphore:
        raise click.UsageError("--election and --semaphore exclude each other")

    async def work(clients: CommandClients) -> int:
        timeout = options.timeout_seconds
        if semaphore:
            held_name = clients.clerk.semaphore(name, semaphore, timeout=timeout)
        else:
            held_name = (
                clients.clerk.election(name, "", timeout=timeout)
                if election
                else clients.clerk.lock(name, timeout=timeout)
            )
        found = await held_name.holders()
        held = [*zip(found.values, found.tokens, strict=True)]
        if options.as_json:
            listed = [{**render.json_value(value), "token": token} for value, token in held]
            render.write_json({"name": name, "holders": listed, "waiting": found.waiting})
        else:
            for value, token in held:
                render.write_line(f"held by {render.one_line(value) or 'an unnamed client'}, token {token}")
            render.write_line(f"{found.waiting} waiting" if held else "not held")
        return ExitStatus.DONE if held else ExitStatus.NO

    return run_with_clients(options, work)
