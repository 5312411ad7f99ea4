"""Help section "Status", last part: commands that compare the data of replicas, and show their directories."""

from collections.abc import Callable, Mapping
from pathlib import Path
from random import Random
from typing import Any

import click

from twisted_kv.cli import command_runner, render
from twisted_kv.cli.command_clients import CommandClients, pass_clients
from twisted_kv.cli.command_runner import ExitStatus, exiting_when_interrupted
from twisted_kv.cli.commands.status import STATUS
from twisted_kv.cli.options import ConnectionOptions, PathParameter
from twisted_kv.operations.admin.compare_replicas import ReplicaComparison, leave_out_listeners
from twisted_kv.operations.admin.inspect import find_replicas, inspect_replica, read_table
from twisted_kv.operations.cluster_status.number_ranges import format_ranges


@STATUS.command("hash")
@pass_clients
async def hash_command(options: ConnectionOptions, clients: CommandClients) -> int:
    """Compare the data on each group's members.

    Compares each shard at the same applied index. Exits with 1 if any differ, or 4 if some could not be compared.
    "content" is a hash of all keys and values; 'backup' prints the same hash for the same data.

    \b
    twisted-kv hash
    twisted-kv hash --json
    """
    found = await ReplicaComparison(
        clients.network, clients.reactor, Random(), clients.endpoints, options.timeout_seconds
    ).run()
    await leave_out_listeners(found, clients.clerk, options.timeout_seconds)
    write_comparison(found, options.as_json, render.write_line)
    return comparison_status(found)


def comparison_status(found: Mapping[str, Any]) -> int:
    """Return 1 if members differ, 4 if some could not be compared, otherwise 0."""
    verdicts = {report["verdict"] for report in found["groups"].values()}
    if "differ" in verdicts:
        return ExitStatus.NO
    return ExitStatus.UNAVAILABLE if "unknown" in verdicts else ExitStatus.DONE


def write_comparison(found: Mapping[str, Any], as_json: bool, write_line: Callable[[str], Any]) -> None:
    """Write the result."""
    if as_json:
        render.write_json(found)
        return
    for gid, report in found["groups"].items():
        members = format_ranges(report["members"])
        if report["index"] is None:
            write_line(f"group {gid}: could not be compared")
        else:
            keys = sum(shard["keys"] for shard in report["shards"])
            words = {"same": "hold the same", "differ": "DIFFER", "unknown": "hold the same, but not all were compared"}
            write_line(
                f"group {gid}: members {members} {words[report['verdict']]}: "
                f"{len(report['shards'])} shards, {keys} keys, at index {report['index']}"
            )
        for copy in report["differ"]:
            texts = ", ".join(f"member {node} {content}" for node, content in copy["members"].items())
            write_line(f"  shard {copy['shard']} (copy {copy['num']}): {texts}")
        for endpoint, why in report["missing"].items():
            write_line(f"  {endpoint} was not compared: {why}")
    if found["content"] is not None:
        write_line(f"{found['keys']} keys, content {found['content']}")


@STATUS.command("inspect")
@click.argument("directory", type=PathParameter(exists=True, file_okay=False, path_type=Path))
@click.argument("table", required=False)
@click.option("--check", is_flag=True, help="Read and verify all data.")
@click.option("--values", is_flag=True, help='With the "entries" table, also show the written data.')
@click.option("--json", "as_json", is_flag=True, help="Print one line of JSON per replica.")
def inspect_command(directory: Path, table: str | None, check: bool, values: bool, as_json: bool) -> int:
    """Inspect a replica's directory, even while the replica is running.

    Changes nothing. With TABLE, prints the rows of a table or view as JSON Lines, decoding entries and sessions. Exits
    with 1 if a file has a problem.

    \b
    twisted-kv inspect /var/lib/kv/group-1
    twisted-kv inspect --check /var/lib/kv/group-1
    twisted-kv inspect --values /var/lib/kv/group-1 entries
    """

    async def work(_: Any) -> int:
        status = ExitStatus.DONE
        with exiting_when_interrupted():
            for replica in find_replicas(directory):
                if table is not None:
                    for row in read_table(replica, table, values):
                        render.write_json(row)
                    continue
                report = inspect_replica(replica, check)
                write_report(report, as_json)
                if report["problems"]:
                    status = ExitStatus.NO
        return status

    return command_runner.run(work)


def write_report(report: Mapping[str, Any], as_json: bool) -> None:
    """Write the report of a replica directory."""
    if as_json:
        render.write_json(report)
        return
    process = report["process"]
    for name, value in report.items():
        if name == "process":
            render.write_line(f"process: {'none, the replica is stopped' if process is None else process}")
        elif name == "copies":
            columns = ["shard", "num", "phase", "keys", "bytes", "sessions"]
            render.write_table(columns, [[render.format_cell(copy[column]) for column in columns] for copy in value])
        elif name == "configuration":
            gids = ", ".join(value["groups"]) or "none"
            render.write_line(f"configuration: {value['number']}, groups {gids}, {len(value['shards'])} shards")
        elif isinstance(value, Mapping):
            render.write_line(
                f"{name}: " + ", ".join(f"{key} {render.format_cell(each)}" for key, each in value.items())
            )
        elif name != "problems":
            render.write_line(f"{name}: {render.format_cell(value)}")
    for problem in report["problems"]:
        render.write_line(f"PROBLEM: {problem}")
    if "checked" in report and not report["problems"]:
        render.write_line("all data verified")
