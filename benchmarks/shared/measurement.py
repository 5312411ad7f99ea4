"""Runs a measurement in a directory, stops its processes however it ends, and writes the results."""

import json
import shutil
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import click

from benchmarks.shared.child_processes import Children, Failed
from benchmarks.shared.command_line import Interrupted
from benchmarks.shared.machine import describe_machine
from benchmarks.shared.our_cluster import version
from benchmarks.shared.report import Table

out_option = click.option(
    "--out", type=click.Path(file_okay=False, path_type=Path), help="Results; default: a new directory."
)


@dataclass(frozen=True)
class Workspace:
    """What a measurement gets.

    Attributes:
        servers: directory for the servers' data, on the measured disk; deleted at the end.
        children: starts and stops all processes.
    """

    servers: Path
    children: Children

    def log(self, line: str) -> None:
        """Print a progress message."""
        click.echo(line, err=True)


@dataclass(frozen=True)
class Results:
    """The results so far.

    Attributes:
        about: lines that describe the measurement.
        samples: everything that was measured, as plain values.
    """

    about: Sequence[str]
    tables: Sequence[Table]
    samples: Any


def run_measurement(
    name: str, out: Path | None, measure: Callable[[Workspace], object], get_results: Callable[[], Results]
) -> int:
    """Run a measurement and write NAME.txt, NAME.md, NAME.json, and tables.json for ``publish``.

    Args:
        out: directory for the results; None: a new one.
        measure: runs the measurement.
        get_results: returns the results so far; also called after a failure or a signal.

    Returns:
        exit status: 0, 1 after a failure, 128 + the number of a signal.
    """
    out = Path(tempfile.mkdtemp(prefix=f"twisted-kv-{name}-")) if out is None else out.resolve()
    servers, logs = out / "servers", out / "logs"
    for directory in (servers, logs):
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True, exist_ok=True)
    workspace, status, problems = Workspace(servers, Children(logs)), 0, []
    machine = describe_machine(servers)
    try:
        measure(workspace)
    except Failed as failed:
        status, problems = 1, [f"FAILED: {failed}"]
    except Interrupted as ended:
        status, problems = 128 + ended.signum, ["the run was ended early"]
    finally:
        workspace.children.stop()
        shutil.rmtree(servers, ignore_errors=True)
    results = get_results()
    about = [*machine.lines(), f"twisted-kv {version()}", *results.about, *problems]
    text = "\n".join([*about, "", *(table.text() for table in results.tables)])
    markdown = "".join(f"- {line}\n" for line in about) + "".join(f"\n{table.markdown()}" for table in results.tables)
    (out / f"{name}.txt").write_text(text)
    (out / f"{name}.md").write_text(markdown)
    (out / f"{name}.json").write_text(json.dumps({"about": about, "samples": results.samples}, indent=1) + "\n")
    (out / "tables.json").write_text(json.dumps({"about": results.about, "tables": [*map(asdict, results.tables)]}))
    click.echo(f"{text}\nresults: {out}")
    return status
