"""The command line of ``run.py``. README.md describes options, output and exit status."""

import sys
import time
from collections import Counter
from pathlib import Path
from random import SystemRandom

import click

from tests.chaos.chaos_nemesis import FAULTS, select_faults
from tests.chaos.chaos_rounds import Round, Settings, append_record, read_record, rounds
from tests.chaos.chaos_servers import private_mounts
from tests.chaos.child.seeded_bugs import PLANTS
from twisted_kv.cli.command_runner import run

VIOLATION, VOID = 1, 2
VIOLATIONS_PRINTED_MAX = 10
LINE_MAX = 300


@click.command()
@click.option("--minutes", type=click.FloatRange(0, min_open=True), default=10.0, show_default=True)
@click.option("--rounds", "rounds_max", type=click.IntRange(1), help="Stop after this number of rounds.")
@click.option("--seed", type=int, help="Seed of all random numbers; default: a new one, which is printed.")
@click.option("--cluster", type=click.IntRange(1), default=1, help="Start with this cluster of the seed.")
@click.option("--groups", type=click.IntRange(1, 5), default=3, show_default=True)
@click.option("--warmup", type=float, default=5.0, show_default=True, help="Seconds of load before the faults.")
@click.option("--fault-time", type=float, default=40.0, show_default=True, help="Seconds of faults in a round.")
@click.option("--quiet-time", type=float, default=5.0, show_default=True, help="Seconds of load after the faults.")
@click.option(
    "--rate", type=float, default=20.0, show_default=True, help="Calls per second below which a round is void."
)
@click.option("--faults", default="", help="Families or single faults, separated by commas; default: all.")
@click.option("--no-churn", is_flag=True, help="Do not change the configuration during the faults.")
@click.option("--consensus", type=click.Choice(["raft", "paxos", "mixed"]), default="raft", show_default=True)
@click.option("--plant", type=click.Choice(sorted(PLANTS)), help="Start servers with a seeded bug; the run must fail.")
@click.option("--record", type=click.Path(path_type=Path), help="Append rounds to this file; its minutes count.")
@click.option("--report", is_flag=True, help="Print the totals of the record, and run nothing.")
@click.option("--verbose", is_flag=True, help="Print every step.")
def main(
    minutes: float,
    rounds_max: int | None,
    seed: int | None,
    cluster: int,
    groups: int,
    warmup: float,
    fault_time: float,
    quiet_time: float,
    rate: float,
    faults: str,
    no_churn: bool,
    consensus: str,
    plant: str | None,
    record: Path | None,
    report: bool,
    verbose: bool,
) -> None:
    """Inject faults into real server processes, and check what the clients saw."""
    recorded = read_record(record) if record is not None else []
    if report:
        if record is None:
            raise click.UsageError("--report needs --record")
        click.echo(table(recorded))
        return
    wanted = tuple(filter(None, faults.split(",")))
    try:
        select_faults(wanted, True, True)
    except KeyError as error:
        raise click.BadParameter(f"{error} is not one of {', '.join(names())}", param_hint="--faults") from None
    left = minutes * 60 - sum(each.seconds for each in recorded if each.counts)
    if left <= 0:
        click.echo(f"{len(recorded)} rounds with at least {minutes:g} minutes are recorded already")
        return
    seed = seed if seed is not None else SystemRandom().getrandbits(31)
    done_before = [each.cluster for each in recorded if each.seed == seed]
    cluster = max([cluster, *(number + 1 for number in done_before)])
    # Before the reactor is imported: a process with threads cannot get a private mount namespace.
    settings = Settings(
        seed,
        groups,
        warmup,
        fault_time,
        quiet_time,
        faults=wanted,
        plant=plant,
        mounts=private_mounts(),
        rate_min=rate,
        churn=not no_churn,
        consensus=consensus,
    )
    click.echo(f"seed {seed}, from cluster {cluster} on, for {left / 60:.1f} minutes")
    results: list[Round] = []

    async def command(reactor: object) -> int:
        # Before the first callLater: timers must not follow the wall clock.
        reactor.seconds = time.monotonic  # type: ignore[attr-defined]
        started = time.monotonic()
        log = click.echo if verbose else (lambda line: None)
        round_results = rounds(reactor, settings, cluster, log)
        try:
            async for result in round_results:
                results.append(result)
                print_result(result)
                if record is not None:
                    append_record(record, result)
                if time.monotonic() - started >= left or len(results) == rounds_max:
                    break
        finally:
            await round_results.aclose()
        return 0

    status = run(command)
    click.echo(summary(results))
    if any(each.violations for each in results):
        status = VIOLATION
    elif not status and all(each.void for each in results):
        status = VOID
    sys.exit(status)


def print_result(result: Round) -> None:
    """Print one line; after a violation also its first lines, the directory with all of them, and how to repeat the
    faults."""
    click.echo(str(result))
    for line in result.violations[:VIOLATIONS_PRINTED_MAX]:
        click.echo(f"  {line if len(line) <= LINE_MAX else line[:LINE_MAX] + ' …'}")
    if result.violations:
        click.echo(f"  {len(result.violations)} violations, all in events.txt")
        click.echo(f"  see {result.evidence}: events.txt, history.txt, *.log, disks/")
        click.echo(f"  to repeat the faults: {command_of(result)}")


def command_of(result: Round) -> str:
    """Return the command that repeats a round's faults, with all other options of the present one."""
    keep: list[str] = []
    words = iter(sys.argv[1:])
    for word in words:
        if word in ("--seed", "--cluster", "--record"):
            next(words)
        elif not word.startswith(("--seed=", "--cluster=", "--record=")):
            keep.append(word)
    return " ".join(["python -m tests.chaos.run", *keep, "--seed", str(result.seed), "--cluster", str(result.cluster)])


def names() -> list[str]:
    """Return the valid arguments of --faults."""
    return [*FAULTS, *(name for family in FAULTS.values() for name in family)]


def summary(results: list[Round]) -> str:
    """Return the last line of the output."""
    void = sum(bool(each.void) for each in results)
    violated = sum(bool(each.violations) for each in results)
    return f"{len(results)} rounds: {violated} with violations, {void} void"


def table(results: list[Round]) -> str:
    """Return the totals of recorded rounds as Markdown tables."""
    regular = [each for each in results if each.plant is None]
    counted = [each for each in regular if each.counts]
    faults: Counter[str] = Counter()
    for each in counted:
        faults.update(each.faults)
    figures = {
        "rounds": len(counted),
        "void rounds, not counted here": len(regular) - len(counted),
        "clusters": len({(each.seed, each.cluster) for each in counted}),
        "minutes": round(sum(each.seconds for each in counted) / 60, 1),
        "checked calls": sum(each.calls for each in counted),
        "calls with an unknown outcome": sum(each.unknown for each in counted),
        "failed calls": sum(each.failed for each in counted),
        "configuration changes": sum(each.changes for each in counted),
        "terms with a leader": sum(each.elections for each in counted),
        "compared replicas": sum(each.replicas_compared for each in counted),
        "longest time without an answer, s": round(max((each.worst_gap_seconds for each in counted), default=0), 1),
        "faults": sum(faults.values()),
        "**violations**, also in void rounds": sum(len(each.violations) for each in regular),
    }
    lines = ["| figure | sum |", "|---|---|", *(f"| {name} | {value:,} |" for name, value in figures.items()), ""]
    lines += ["| fault | times |", "|---|---|", *(f"| `{name}` | {count} |" for name, count in sorted(faults.items()))]
    return "\n".join(lines)
