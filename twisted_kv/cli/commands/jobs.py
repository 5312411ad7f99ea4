"""Help section "Jobs": MapReduce over the stored keys."""

import logging
import runpy
import signal
import sys
import traceback
import warnings
from pathlib import Path
from typing import Any, Final

import click

from twisted_kv.cli import render
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus
from twisted_kv.cli.options import ConnectionOptions, IntegerRange, PathParameter, pass_connection_options
from twisted_kv.errors import CommandRefused
from twisted_kv.storage.path_checks import exists

JOBS = cli.add_section("Jobs")
EXAMPLES: Final = {"word-count": "word_count.py", "inverted-index": "inverted_index.py"}
EXAMPLES_DIRECTORY: Final = Path(__file__).parents[2] / "mapreduce" / "examples"


@JOBS.command("mapreduce")
@click.argument("job", type=PathParameter(dir_okay=False))
@click.option("--source", required=True, metavar="PREFIX", help="Read the keys with this prefix.")
@click.option("--into", required=True, metavar="PREFIX", help="Store the results here, in place of earlier ones.")
@click.option("--scheduler", metavar="ADDRESS", help="Use this Dask cluster instead of local workers.")
@click.option("--workers", type=IntegerRange(1), metavar="N", help="Number of local workers (default: one per core).")
@click.option("--allow-empty", is_flag=True, help="Allow an empty result, which deletes the earlier results.")
@click.option("--replace", is_flag=True, help="Also delete or overwrite keys under --into that no job has written.")
@pass_connection_options
def mapreduce_command(
    options: ConnectionOptions,
    job: str,
    source: str,
    into: str,
    scheduler: str | None,
    workers: int | None,
    allow_empty: bool,
    replace: bool,
) -> int:
    """Run a MapReduce job on Dask.

    JOB is a built-in example (word-count or inverted-index), or a Python file with two functions: map(key, value)
    yields key/value pairs, and reduce(key, values) returns the value to store.

    \b
    twisted-kv mapreduce word-count --source text/ --into count/
    twisted-kv mapreduce job.py --source orders/ --into sales/ --scheduler tcp://10.0.0.5:8786
    """
    if scheduler is not None and workers is not None:
        raise click.UsageError("--scheduler and --workers exclude each other")
    try:
        from twisted_kv.mapreduce import run
    except ImportError as error:
        raise CommandRefused(str(error)) from None
    functions = load_job(job)
    # Errors are one line. Dask would also log them, with tracebacks.
    logging.getLogger("distributed").setLevel(logging.CRITICAL + 1)
    warnings.filterwarnings("ignore", module="distributed")
    signums: list[int] = []

    def interrupt(signum: int, _: object) -> None:
        signums.append(signum)
        raise KeyboardInterrupt

    for signum in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signum) is not signal.SIG_IGN:
            signal.signal(signum, interrupt)
    try:
        replaced = run(
            options.endpoints,
            *functions,
            source=source,
            into=into,
            scheduler=scheduler,
            workers=workers,
            allow_empty=allow_empty,
            replace=replace,
            credentials=options.credentials,
            timeout=options.timeout_seconds,
        )
    except KeyboardInterrupt:
        return 128 + signums[0] if signums else ExitStatus.INTERRUPTED
    if options.as_json:
        render.write_json(replaced._asdict())
    else:
        render.write_line(f"{replaced.written} keys written, {replaced.deleted} deleted")
    return ExitStatus.DONE


def load_job(job: str) -> tuple[Any, Any]:
    """Run a job's file, and return its ``map`` and ``reduce`` functions. It can import modules from its directory.

    Raises:
        CommandRefused: there is no such file, it fails, or it lacks a function.
    """
    path = EXAMPLES_DIRECTORY / EXAMPLES[job] if job in EXAMPLES else Path(job)
    if not exists(path):
        raise CommandRefused(f"{job}: no such file; the examples are {' and '.join(EXAMPLES)}")
    sys.path.insert(0, str(path.resolve().parent))
    try:
        names = runpy.run_path(str(path))
    except SyntaxError as error:
        line = f", line {error.lineno}" if error.lineno else ""
        raise CommandRefused(f"{error.filename or path}{line}: {type(error).__name__}: {error.msg}") from None
    except (Exception, SystemExit) as error:
        frames = traceback.walk_tb(error.__traceback__)
        lines = [number for frame, number in frames if frame.f_code.co_filename == str(path)]
        line = f", line {lines[-1]}" if lines else ""
        raise CommandRefused(f"{path}{line}: {type(error).__name__}: {error}") from None
    for name, arguments in (("map", "key, value"), ("reduce", "key, values")):
        if not callable(names.get(name)):
            raise CommandRefused(f"{job} has no function {name}({arguments})")
    return names["map"], names["reduce"]
