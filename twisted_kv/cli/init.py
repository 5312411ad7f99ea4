"""``twisted-kv init``: writes the configuration files of a cluster, and the commands that start it."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Final

import click

from twisted_kv.cli import render
from twisted_kv.cli.atomic_file import write_atomically
from twisted_kv.cli.command_runner import CommandRefused, Status, error_line, write_error
from twisted_kv.cli.options import PathParameter
from twisted_kv.cli.server_configurations import (
    ClusterLayout,
    InvalidDescription,
    Server,
    find_critical_hosts,
    find_shared_endpoints,
    format_toml,
    parse_description,
)
from twisted_kv.constants import CONTROLLERS_VARIABLE
from twisted_kv.storage.text_files import read_toml

CONFIG_DIRECTORY: Final = "/etc/twisted-kv"
"""Directory in which the systemd units expect the configuration files."""
STEPS_FILE: Final = "STEPS.txt"

EXAMPLE: Final = """\
# A cluster: twisted-kv init cluster.toml --out DIR

# The directory for the data of all servers. Each one has its own in it, such as controller-1 or group-100-2.
data = "/var/lib/twisted-kv"

# For groups of two servers, set this and delete the lists of hosts below. The first two hosts then have the data, and
# the first three a controller each.
# replicas = 2

# The machines: a name of your choice, and the address at which the others reach it. Servers listen on this address if
# it is an IP address, otherwise on all interfaces; { address = "kv1.example.org", interface = "10.0.0.1" } sets both.
[hosts]
alpha = "10.0.0.1"
beta = "10.0.0.2"
gamma = "10.0.0.3"

# One server for each host in the list. Use three or five, on different hosts: any minority of them can fail. If a host
# is listed twice, its second server gets the next port.
[controllers]
hosts = ["alpha", "beta", "gamma"]
port = 7001

# One table for each group of servers; the keys are divided among the groups. The number is the gid.
[groups.100]
hosts = ["alpha", "beta", "gamma"]
port = 7101

[groups.101]
hosts = ["alpha", "beta", "gamma"]
port = 7201

# Options for the files of all servers that have them: see "Options" in docs/operating.md. {name} stands for the name of
# the server, {host} for that of its host.
[options]
# No encryption or authentication: use this only if nobody else can reach these ports.
insecure = true
# shards = 128
# log-bytes-max = 33554432
"""


@click.command("init")
@click.argument("file", required=False, type=PathParameter(dir_okay=False, path_type=Path), metavar="CLUSTER.TOML")
@click.option(
    "--out",
    default=".",
    type=PathParameter(file_okay=False, path_type=Path),
    help="Directory for the files (default: the current one).",
)
@click.option("--force", is_flag=True, help="Overwrite existing files.")
@click.option("--only-new", is_flag=True, help="Keep existing files, and write those of new servers.")
@click.option("--example", is_flag=True, help="Print an example of CLUSTER.TOML, and do nothing else.")
def init_command(file: Path | None, out: Path, force: bool, only_new: bool, example: bool) -> int:
    """Write the configuration files of all servers of a cluster.

    There is a directory for each host, with one file for each of its servers, and STEPS.txt with the commands that
    start the servers and join the groups. No server is started or contacted.

    \b
    twisted-kv init --example > cluster.toml
    twisted-kv init cluster.toml --out cluster
    """
    if example:
        render.write_line(EXAMPLE.rstrip())
        return Status.DONE
    if file is None:
        raise click.UsageError("Missing argument 'CLUSTER.TOML': --example prints one.")
    try:
        layout = parse_description(_read_description(file))
        steps = format_steps(layout)
        files = config_files(layout)
        if only_new:
            files = {name: text for name, text in files.items() if not os.path.lexists(out / name)}
        write_files(out, files | {STEPS_FILE: steps}, force or only_new)
    except InvalidDescription as error:
        write_error(f"{file}: {error}")
        return Status.NO
    except (CommandRefused, OSError) as error:
        write_error(error_line(error))
        return Status.NO
    for line in [*find_critical_hosts(layout), *find_shared_endpoints(layout)]:
        write_error(f"note: {line}")
    render.write_line(steps.rstrip())
    return Status.DONE


def config_files(layout: ClusterLayout) -> dict[str, str]:
    """Return the file of each server: path in the output directory → text."""
    return {f"{server.host.name}/{server.name}.toml": format_toml(server.values) for server in layout.servers}


def format_steps(layout: ClusterLayout) -> str:
    """Return the commands that start the servers and join the groups."""
    lines = []
    for host in layout.hosts:
        servers = layout.servers_on(host)
        lines += [
            f"# On {host.name} ({host.address}): copy {host.name}/*.toml to {CONFIG_DIRECTORY}/, then",
            f"systemctl enable --now {' '.join(map(systemd_unit, servers))}",
            "# or, without systemd, each of",
            *[f"twistd --nodaemon --pidfile= {twistd_arguments(server)}" for server in servers],
            "",
        ]
    lines += [
        "# Once, when all servers are running, on a machine that can reach them:",
        f"export {CONTROLLERS_VARIABLE}='{','.join(server.endpoint for server in layout.controllers)}'",
        f"twisted-kv --timeout 60 join {' '.join(map(_join_argument, layout.groups.items()))}",
        "twisted-kv status",
    ]
    return "\n".join(lines) + "\n"


def systemd_unit(server: Server) -> str:
    """Return the systemd unit of a server (docs/deploy/systemd)."""
    return f"kv-{server.kind}@{server.name}"


def twistd_arguments(server: Server) -> str:
    """Return the arguments of ``twistd`` that start a server."""
    return f"kv-{server.kind} --config {CONFIG_DIRECTORY}/{server.name}.toml"


def write_files(directory: Path, files: dict[str, str], force: bool) -> None:
    """Write all files, or none if one exists and ``force`` is not set.

    Raises:
        CommandRefused: a file exists.
        OSError: a file cannot be written.
    """
    existing = [name for name in files if os.path.lexists(directory / name)]
    if existing and not force:
        raise CommandRefused(
            f"{directory / existing[0]} already exists; --force overwrites it and all files of this cluster, "
            "--only-new keeps them"
        )
    for name, text in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with write_atomically(str(path)) as file:
            file.write(text)


def _join_argument(group: tuple[int, tuple[Server, ...]]) -> str:
    gid, servers = group
    return f"'{gid}={','.join(server.endpoint for server in servers)}'"


def _read_description(file: Path) -> dict[str, Any]:
    try:
        return read_toml(str(file))
    except ValueError as error:
        raise InvalidDescription(" ".join(str(error).split())) from None
