"""Help section "Setup": the command that prepares a new cluster."""

import os
from pathlib import Path

import click

from twisted_kv.cli import render
from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.command_runner import ExitStatus, error_line, write_error
from twisted_kv.cli.options import PathParameter
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.server_configurations import (
    EXAMPLE,
    STEPS_FILE,
    InvalidDescription,
    config_files,
    find_critical_hosts,
    find_new_groups,
    find_shared_endpoints,
    format_steps,
    parse_description,
    read_description,
    write_files,
)

SETUP = cli.add_section("Setup")


@SETUP.command("init")
@click.argument("file", required=False, type=PathParameter(dir_okay=False, path_type=Path), metavar="CLUSTER.TOML")
@click.option(
    "--out",
    default=".",
    type=PathParameter(file_okay=False, path_type=Path),
    help="Output directory (default: the current directory).",
)
@click.option("--force", is_flag=True, help="Overwrite existing files.")
@click.option("--only-new", is_flag=True, help="Keep existing files; write only those for new groups.")
@click.option("--example", is_flag=True, help="Print an example CLUSTER.TOML and exit.")
def init_command(file: Path | None, out: Path, force: bool, only_new: bool, example: bool) -> int:
    """Generate configuration files for all servers in a cluster.

    Writes a directory per host with a file per server, and STEPS.txt with the commands to start the servers and join
    the groups. Does not start or contact any server.

    \b
    twisted-kv init --example > cluster.toml
    twisted-kv init cluster.toml --out cluster
    """
    if example:
        render.write_line(EXAMPLE.rstrip())
        return ExitStatus.DONE
    if file is None:
        raise click.UsageError("Missing argument 'CLUSTER.TOML': --example prints one.")
    try:
        layout = parse_description(read_description(file))
        steps = format_steps(layout, find_new_groups(layout, out) if only_new else None)
        files = config_files(layout)
        if only_new:
            files = {name: text for name, text in files.items() if not os.path.lexists(out / name)}
        write_files(out, files | {STEPS_FILE: steps}, force or only_new)
    except InvalidDescription as error:
        write_error(f"{file}: {error}")
        return ExitStatus.NO
    except (CommandRefused, OSError) as error:
        write_error(error_line(error))
        return ExitStatus.NO
    for line in [*find_critical_hosts(layout), *find_shared_endpoints(layout)]:
        write_error(f"note: {line}")
    render.write_line(steps.rstrip())
    return ExitStatus.DONE
