"""Help section "Data", third part: commands that show and revert the changes in a continuous backup."""

import time
from bisect import bisect_left
from collections.abc import Callable
from contextlib import closing, nullcontext
from functools import wraps
from itertools import islice
from typing import Any, Final

import click
from twisted.internet.defer import CancelledError

from twisted_kv.cli import render
from twisted_kv.cli.backup_locations import TargetParameter, TimeParameter, app_option, cluster_option
from twisted_kv.cli.command_clients import CommandClients, run_with_clients
from twisted_kv.cli.command_runner import ExitStatus, ask_for, call_interruptibly, write_error
from twisted_kv.cli.commands.data import DATA
from twisted_kv.cli.options import ConnectionOptions, pass_connection_options
from twisted_kv.errors import CommandRefused, KVError
from twisted_kv.operations.admin.backup_targets import parse_target
from twisted_kv.operations.admin.change_feed import KeyChange
from twisted_kv.operations.admin.cluster_time import read_cluster_time
from twisted_kv.operations.archive.intervals import ChangeFilter, Interval, Summary, Uncertainty, in_order_of_time
from twisted_kv.operations.archive.ranges import choose_lines, require_lines
from twisted_kv.operations.archive.segments import find_lines
from twisted_kv.operations.archive.times import LATEST, ParsedTime, exact_text
from twisted_kv.operations.archive.undo import Undo, gaps_text
from twisted_kv.operations.archive.undo_plan import UndoOutcome, UndoPlan
from twisted_kv.operations.cluster_status.number_ranges import counted
from twisted_kv.state_machine.rows import Value

SHOWN_CHARACTERS: Final = 60
EXAMPLES_MAX: Final = 10
_LEFT: Final = {
    UndoOutcome.CHANGED: "changed since",
    UndoOutcome.TIED: "in a transaction with a key that has changed since",
    UndoOutcome.PARTLY: "only its last selected changes can be reverted",
    UndoOutcome.TOO_LARGE: "too large for one transaction: use --partial, or restore --at",
    UndoOutcome.INCOMPLETE: "a Redis collection whose old pages are not all archived: try again, or use restore --at",
}


def _pass_selection(function: Callable[..., int]) -> Callable[..., int]:
    """Add the location and the options that select changes, which the function receives as ``selection``.

    After the name of such a command, ``--user`` selects changes. The common option of that name must precede it.
    """
    parameters = vars(function)["__click_params__"]
    parameters[:] = [each for each in parameters if each.name != "user"]

    @click.argument("location", type=TargetParameter(exists=True, file_okay=False))
    @click.option(
        "--since",
        type=TimeParameter(),
        required=True,
        help="The first time, such as '2027-01-02 09:14:07' or '10m ago'. Without Z or an offset, it is local.",
    )
    @click.option("--until", type=TimeParameter(), default=LATEST, help="The last time; by default, latest.")
    @click.option("--prefix", "prefixes", multiple=True, help="Select keys with this prefix (repeatable).")
    @app_option
    @click.option(
        "--user",
        "users",
        multiple=True,
        metavar="NAME",
        help="Select this user's changes (repeatable). To log in, put --user before the command name.",
    )
    @wraps(function)
    def command(
        since: ParsedTime, until: ParsedTime, prefixes: tuple[str, ...], apps: dict[str, str], users: Any, **rest: Any
    ) -> int:
        if since.time >= until.time:
            raise click.UsageError(f"--since ({since.text}) must be earlier than --until ({until.text})")
        write_error(f"--since means {since.text}, and --until means {until.text}")
        return function(selection=ChangeFilter(since.time, until.time, (*prefixes, *apps), users), user=None, **rest)

    return command


@DATA.command("changes")
@_pass_selection
@cluster_option
@click.option("--summary", "only_summary", is_flag=True, help="Show only who has changed how many keys, and when.")
@pass_connection_options
def changes_command(
    options: ConnectionOptions, location: str, selection: ChangeFilter, cluster: str, only_summary: bool
) -> int:
    """Show the archived changes between two times.

    LOCATION is the folder of a continuous backup; no cluster is needed. Each line has the time, the user, the key, and
    the old and new value. Long values are cut to the part where they begin to differ, except with --json. Exits with 1
    if the archive has a gap in the interval, or cannot tell whether some changes are in it.

    \b
    twisted-kv changes s3://backups/kv --since "1h ago" --summary
    twisted-kv changes backups --since 09:14 --until 09:15 --prefix account/
    """
    folder, summary, uncertainty = parse_target(location), Summary(), Uncertainty()
    interval = Interval(choose_lines(folder, find_lines(folder), cluster), selection.since, selection.until)
    # A progress bar would overwrite the lines.
    with render.progress_bar("reading segments", len(interval)) if only_summary else nullcontext() as on_progress:
        for number, changes in enumerate(interval, 1):
            uncertainty.add(selection, changes)
            for change in in_order_of_time([*filter(selection.matches, changes)]):
                summary.add(change)
                if not only_summary:
                    _write_change(change, options.as_json)
            if on_progress is not None:
                on_progress(number)
    _write_summary(summary, interval, uncertainty, selection, options.as_json)
    if interval.end < selection.until:
        write_error(f"the archive ends at {exact_text(max(interval.end, 0))}; later changes are not shown")
    if interval.gaps:
        write_error(gaps_text(interval.gaps))
    if uncertainty:
        write_error(uncertainty.text)
    return ExitStatus.NO if interval.gaps or uncertainty else ExitStatus.DONE


def _write_change(change: KeyChange, as_json: bool) -> None:
    when = exact_text(change.time, "milliseconds")
    if as_json:
        old = {f"old_{name}": value for name, value in render.json_value(change.old).items()}
        ttls = {"old_ttl": change.old_ttl, "ttl": change.ttl}
        origin = {"time": when, "user": change.user, "transaction": "-".join(map(str, change.unit))}
        if change.earliest is not None:
            origin["earliest"] = exact_text(change.earliest, "milliseconds")
        render.write_json(origin | {"key": change.key} | old | render.json_value(change.new) | ttls)
        return
    ttl = "" if change.ttl is None or change.keeps_ttl else f" (expires in {change.ttl:g} s)"
    earliest = "" if change.earliest is None else f" (or as early as {exact_text(change.earliest, 'milliseconds')})"
    values = _values_text(change.old, change.new)
    render.write_line(f"{when}  {_user_text(change.user)}  {change.key!r}  {values}{ttl}{earliest}")


def _user_text(user: str | None) -> str:
    return "(expiry)" if user is None else render.one_line(user) or "-"


def _values_text(old: Value | None, new: Value | None) -> str:
    r"""Return two values as Python literals, with the part in which they begin to differ.

    >>> print(_values_text(None, "\x1b[2J"), _values_text(b"\xff", None))
    (absent) -> '\x1b[2J' b'\xff' -> (absent)
    >>> print(_values_text("a" * 99 + "b", "a" * 99))
    …'aaaaaaaaaaaaaaaaaaaab' (length 100) -> …'aaaaaaaaaaaaaaaaaaaa' (length 99)
    """
    start = 0
    if old and new and type(old) is type(new) and old != new and max(len(old), len(new)) > SHOWN_CHARACTERS:
        same = bisect_left(range(min(len(old), len(new))), True, key=lambda at: old[: at + 1] != new[: at + 1])
        start = max(0, same - SHOWN_CHARACTERS // 3)

    def text(value: Value | None) -> str:
        if value is None:
            return "(absent)"
        shown = value[start : start + SHOWN_CHARACTERS]
        before, after = "…" * (start > 0), "…" * (start + len(shown) < len(value))
        return f"{before}{shown!r}{after}{f' (length {len(value)})' if before or after else ''}"

    return f"{text(old)} -> {text(new)}"


def _write_summary(
    summary: Summary, interval: Interval, uncertainty: Uncertainty, selection: ChangeFilter, as_json: bool
) -> None:
    sources, total = summary.sources, summary.kinds.total()
    if as_json:
        listed = [vars(each) | {"first": exact_text(each.first), "last": exact_text(each.last)} for each in sources]
        gaps = [{"since": exact_text(first), "until": exact_text(last)} for first, last in interval.gaps]
        until = exact_text(min(selection.until, max(interval.end, 0)))
        times = {"since": exact_text(selection.since), "until": until, "gaps": gaps, "uncertain": uncertainty.changes}
        render.write_json({"summary": {"changes": total, **summary.kinds, "sources": listed, **times}})
        return
    render.write_line(f"{counted(total, 'change')}: {', '.join(f'{n} {kind}' for kind, n in summary.kinds.items())}")
    rows = [
        [_user_text(each.user), repr(each.prefix), str(each.changes)]
        + [exact_text(time, "milliseconds") for time in (each.first, each.last)]
        for each in sources[:EXAMPLES_MAX]
    ]
    for line in render.columns(["user", "prefix", "changes", "first", "last"], rows) if rows else ():
        render.write_line(line)
    if rest := sources[EXAMPLES_MAX:]:
        render.write_line(f"and {counted(sum([each.changes for each in rest]), 'other change')}; --json lists them")


@DATA.command("undo")
@_pass_selection
@click.option("--partial", is_flag=True, help="Revert keys individually, even if that splits a transaction.")
@click.option("--yes", is_flag=True, help="Do not prompt.")
@pass_connection_options
def undo_command(options: ConnectionOptions, location: str, selection: ChangeFilter, partial: bool, yes: bool) -> int:
    """Revert the changes between two times in the running cluster.

    LOCATION is the folder of the cluster's continuous backup. Shows the plan, and prompts before writing. A key that
    has changed since is left alone and listed, and the command then exits with 1. A transaction is reverted whole or
    not at all, even if only one of its keys is selected. Other programs can keep running. If interrupted, run the
    command again with the same absolute times.

    \b
    twisted-kv undo s3://backups/kv --since 09:14:04 --until 09:14:09 --user shop
    twisted-kv undo backups --since "10m ago" --prefix account/
    """
    folder = parse_target(location)
    lines = find_lines(folder)
    require_lines(folder, lines)

    async def work(clients: CommandClients) -> int:
        clerk, timeout, problems = clients.clerk, options.timeout_seconds, list[str]()
        groups = (await clerk.configuration(timeout=timeout)).groups
        if not (own := [line for line in lines if line.belongs_to(clerk.cluster)]):
            owners = ", ".join(sorted({line.owner for line in lines}))
            raise CommandRefused(
                f"{folder.location} has changes of another cluster ({owners}, not {clerk.cluster}): use restore --at"
            )
        endpoints = [endpoint for each in groups.values() for endpoint in each]
        now = await read_cluster_time(clients.network, clients.reactor, endpoints, time.time)
        if now.now() is None:
            write_error(f"warning: {now.describe()}, so reverted keys may expire early")
        with closing(UndoPlan(selection, partial)) as plan:
            undo = Undo(clerk, own, plan, lambda: now.latest().timestamp(), timeout, write_error, call_interruptibly)
            with render.progress_bar("reading changes", None) as on_progress:
                await undo.prepare(on_progress)
            if total := await _show_plan(plan, clients, timeout, now.latest().timestamp()):
                if not (yes or ask_for("undo", "to go on")):
                    raise CommandRefused("nothing was changed; --yes skips this prompt")
                await _apply(undo, total, problems.append)
            for problem in problems:
                write_error(problem)
            return (
                ExitStatus.NO if _write_outcomes(plan, undo.selection, options.as_json) or problems else ExitStatus.DONE
            )

    return run_with_clients(options, work)


async def _show_plan(plan: UndoPlan, clients: CommandClients, timeout: float, now: float) -> int:
    """Write the plan to standard error, and return the number of keys that it writes."""
    counts = plan.counts()
    if not (total := counts[UndoOutcome.PENDING] + counts[UndoOutcome.PARTLY]):
        return 0
    others = f", {plan.others} of them only because they share a transaction with a match" if plan.others else ""
    write_error(f"selected {counted(plan.changes, 'change')}{others}")
    write_error(f"this reverts {counted(total, 'key')}{', such as' if total > EXAMPLES_MAX else ''}:")
    examples = [*islice((each for part in plan.parts() for each in part if each.needs_write), EXAMPLES_MAX)]
    current = await clients.clerk.get_many([each.key for each in examples], timeout=timeout)
    for each in examples:
        click.echo(f"  {each.key!r}  {_values_text(current.get(each.key), each.value_at(now))}", err=True)
    if left := sum([counts[outcome] for outcome in _LEFT]):
        write_error(f"it leaves changes of {counted(left, 'key')}{', such as' if left > EXAMPLES_MAX else ''}:")
        for key, outcome in islice(plan.keys_with(*_LEFT), EXAMPLES_MAX):
            click.echo(f"  {key!r}  {_LEFT[outcome]}", err=True)
    return total


async def _apply(undo: Undo, total: int, report: Callable[[str], None]) -> None:
    times = f"--since {exact_text(undo.selection.since)} --until {exact_text(undo.selection.until)}"
    try:
        with render.progress_bar("reverting keys", total) as on_progress:
            await undo.apply(on_progress, report)
    except CancelledError, KVError:
        write_error(f"some keys may be reverted, and others not; to continue, run the command again with {times}")
        raise


def _write_outcomes(plan: UndoPlan, selection: ChangeFilter, as_json: bool) -> int:
    """List the keys that were left, and return their number."""
    counts = plan.counts()
    left = sum([counts[outcome] for outcome in _LEFT])
    for key, outcome in plan.keys_with(*_LEFT):
        if as_json:
            render.write_json({"key": key, "reason": outcome})
        else:
            render.write_line(f"left {key!r}: {_LEFT[outcome]}")
    reverted, same = counts[UndoOutcome.REVERTED], counts[UndoOutcome.SAME]
    if as_json:
        times = {"since": exact_text(selection.since), "until": exact_text(selection.until)}
        render.write_json(
            {"summary": {"changes": plan.changes, "reverted": reverted, "same": same, "left": left} | times}
        )
    else:
        render.write_line(
            f"{counted(plan.changes, 'change')} selected: {counted(reverted, 'key')} reverted, "
            f"{same} already as before, {left} left"
        )
    return left
