"""Runs the published benchmarks on the checked-out commit, and writes the results to the manual.

They measure the package as pip installs it by default. Every figure comes from at least three rounds.

To add a benchmark, give it a line in PROGRAMS, and put ``<!-- measured: NAME -->`` and ``<!-- end -->`` on two lines of
docs/internals/benchmarks.md. The program must take ``--out DIRECTORY``, and write its tables by
``measurement.run_measurement``.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from benchmarks.shared import published_text
from benchmarks.shared.child_processes import ROOT, Failed
from benchmarks.shared.command_line import Interrupted
from benchmarks.shared.machine import describe_machine
from benchmarks.shared.published_text import PLAIN, SECURED, Turn

PACKAGE_SOURCES: Final = ("twisted_kv", "twisted", "setup.py", "pyproject.toml")
PAGES: Final = ("README.md", "docs/internals/benchmarks.md")
PLOT: Final = "docs/internals/benchmark.svg"


@dataclass(frozen=True)
class Program:
    """One section of the page.

    Attributes:
        name: of its marker in the page.
        command: the name of a benchmark and its options.
        tiny: options that ``--tiny`` appends.
        tables: how many of its tables are published.
        security: as in ``Turn``.
    """

    name: str
    command: str
    tiny: str
    tables: int = 1
    security: str = ""


COMPARISON: Final = "throughput --rounds 3 --seconds 1.5 --warmup 0.5 --keys 10000"
SHORT: Final = "--rounds 1 --seconds 0.7 --warmup 0.3"
TINY_TURNS: Final = "--rounds 1 --seconds 0"
FAILOVER: Final = "failover --peers hosts,secured-etcd --rounds 3 --times 3"
WITH_USERS: Final = "the clients use authentication"
PROGRAMS: Final = (
    Program("throughput", f"{COMPARISON} --clients 1,64 --peers {','.join(SECURED | PLAIN)}", f"{SHORT} --keys 100"),
    Program("one-thread", "one-thread --rounds 9 --seconds 0.4", TINY_TURNS),
    Program("data-calls", f"{COMPARISON} --data-calls --peers ours,etcd", SHORT),
    Program("transactions", "transactions --rounds 3 --seconds 2", "--rounds 1 --seconds 0.2"),
    Program(
        "job-queue",
        "job-queue --rounds 3 --seconds 1.5",
        f"{TINY_TURNS} --workers 2",
        security="only the hosts use TLS",
    ),
    Program(
        "bulk",
        "bulk --rounds 3 --keys 200000",
        "--rounds 1 --keys 1000 --pause 0",
        2,
        "the etcd members run without TLS",
    ),
    Program("failover", f"{FAILOVER} --period 15", "--rounds 1 --times 1", security=WITH_USERS),
    Program("silence", f"{FAILOVER} --period 15 --signal STOP", "--rounds 1 --times 1", security=WITH_USERS),
    Program(
        "fleet",
        "fleet --rounds 3 --scenarios kill,freeze,restart,burst --running 40 --retrying 100",
        "--rounds 1 --scenarios kill --running 2 --seconds 1",
    ),
    Program(
        "groups",
        "groups --groups 1,2,4 --rounds 3 --share 0.12 --warmup 2 --seconds 5",
        "--groups 1 --rounds 1 --warmup 0 --seconds 1",
    ),
    Program("many-keys", "many-keys --keys 250000 --rounds 3", "--rounds 1 --keys 1000"),
    Program("redis", "redis-clients --rounds 3 --seconds 0.4 --keys 10000", f"{TINY_TURNS} --keys 99"),
    Program("celery", "celery-tasks --rounds 4 --seconds 1.5", TINY_TURNS),
    Program("dramatiq", "dramatiq-tasks --rounds 4 --seconds 2", TINY_TURNS),
    Program("django", "django-backends --rounds 5", TINY_TURNS),
)


def turn_of(program: Program, results: Path, is_tiny: bool) -> Turn:
    """Return the run of a program. A run with other options has another directory."""
    words = f"{program.command} {program.tiny if is_tiny else ''}".split()
    directory = results / f"{program.name}-{_digest(' '.join(words))}"
    return Turn(program.name, tuple(words), directory, program.tables, program.security)


def run_turn(turn: Turn, installation: Path) -> bool:
    """Run a program on an installation unless it has finished before; return whether it has finished now."""
    finished = turn.directory / "finished"
    if finished.exists():
        return True
    click.echo(f"{turn.name} … ", nl=False)
    turn.directory.mkdir(parents=True, exist_ok=True)
    words = [sys.executable, "-m", "benchmarks", *turn.words, f"--out={turn.directory}"]
    environment, started = os.environ | {"PYTHONPATH": str(installation)}, time.monotonic()
    output = turn.directory / "output.txt"
    with (
        output.open("w") as log,
        subprocess.Popen(words, stdout=log, stderr=log, cwd=installation, env=environment) as process,
    ):
        try:
            process.wait()
        finally:
            process.terminate()  # after a signal: the program then stops its servers
    if process.returncode != 0:
        click.echo(f"failed, see {output}")
        return False
    finished.touch()
    click.echo(f"{time.monotonic() - started:.0f} s")
    return True


def install(target: Path) -> None:
    """Install the package of the commit without its dependencies, unless that was done before, and add benchmarks/.

    Raises:
        Failed: pip has failed.
    """
    if not target.exists():
        click.echo(f"installing the package in {target} …")
        source, unfinished = target.with_suffix(".source"), target.with_suffix(".unfinished")
        for directory in (source, unfinished):
            shutil.rmtree(directory, ignore_errors=True)
        _git("checkout-index", "--all", f"--prefix={source}/")
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", f"--target={unfinished}", str(source)]
        if subprocess.run(pip, env=os.environ | {"TWISTED_KV_COMPILED": "0"}, check=False).returncode != 0:
            raise Failed(f"pip could not install the package in {target}; its output is above")
        unfinished.rename(target)
        shutil.rmtree(source)
    shutil.rmtree(target / "benchmarks", ignore_errors=True)
    shutil.copytree(ROOT / "benchmarks", target / "benchmarks")


def _git(*words: str) -> str:
    ended = subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=False)
    if ended.returncode != 0:
        raise Failed(f"git {words[0]} failed in {ROOT}, which must be a clone: {ended.stderr.strip()}")
    return ended.stdout.strip()


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]


def publish(work: Path, prepare: bool, tiny: bool) -> None:
    """Do all that the command does.

    Raises:
        Failed: the pages were not written.
    """
    if changed := _git("status", "--porcelain", "--untracked-files=no", *PACKAGE_SOURCES, "benchmarks"):
        raise Failed(f"the figures must be those of a commit; commit or undo these changes first:\n{changed}")
    # A commit that changes only other files can use the same installation and results.
    work /= _digest(_git("ls-tree", "HEAD", *PACKAGE_SOURCES) + sys.version)
    install(installation := work / "package")
    if prepare:
        return
    results = work / ("tiny" if tiny else "results")
    results.mkdir(exist_ok=True)
    description = results / "description.json"
    if not description.exists():
        machine = describe_machine(results)
        if machine.is_in_memory and not tiny:
            raise Failed(f"{results} is in memory, where a sync costs nothing: give --work a directory on a disk")
        commit = f"commit {_git('rev-parse', '--short=8', 'HEAD')}, measured on {time.strftime('%Y-%m-%d')}"
        description.write_text(json.dumps([commit, *machine.lines()]))
    turns = [turn_of(program, results, tiny) for program in PROGRAMS]
    if failed := {turn.name for turn in turns if not run_turn(turn, installation)}:
        raise Failed(f"{', '.join(sorted(failed))} failed, so no page was changed; the same command goes on from here")
    pages = results if tiny else ROOT
    (pages / PLOT).parent.mkdir(parents=True, exist_ok=True)
    sections = published_text.sections(turns, json.loads(description.read_text()))
    for page in PAGES:
        (pages / page).write_text(published_text.fill((ROOT / page).read_text(), sections))
    published_text.draw(turns[0], pages / PLOT)
    click.echo(f"wrote {', '.join([*PAGES, PLOT])} in {pages}")


@click.command()
@click.option(
    "--work",
    default=ROOT / "build" / "benchmarks",
    type=click.Path(file_okay=False, path_type=Path),
    show_default=False,
    help="Directory for installations, servers and results; default: build/benchmarks.",
)
@click.option("--prepare", is_flag=True, help="Only install the package, for a later run.")
@click.option("--tiny", is_flag=True, help="Check the programs: tiny sizes, pages written to --work.")
def command(work: Path, prepare: bool, tiny: bool) -> int:
    """Run the benchmarks of the manual on the checked-out commit, and write their results into the manual.

    Installations and finished runs are kept in --work. If a program fails or you interrupt the command, run it again,
    and it goes on from there. To measure the same package anew, delete the folder "results" below --work.
    """
    try:
        publish(work.resolve(), prepare, tiny)
    except Failed as failed:
        click.echo(f"Error: {failed}", err=True)
        return 1
    except Interrupted as ended:
        click.echo("interrupted; the same command goes on from here", err=True)
        return 128 + ended.signum
    return 0
