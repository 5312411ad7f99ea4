"""Help section "Status", second part: ``twisted-kv probe``, a health check of one server, for example in a container.

A server is alive if it answers, in any state. It is serving if each of its members knows a leader, has caught up with
it, and votes or is a spare. Restarting a server that is alive but not serving does not help, because it needs its
peers. A host is serving if it reports to the controllers and all its servers are ready.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from twisted_kv.cli import render
from twisted_kv.cli.command_runner import ExitStatus, run, write_error
from twisted_kv.cli.commands.status import STATUS
from twisted_kv.cli.options import ConnectionOptions, parse_endpoint, pass_connection_options
from twisted_kv.common.constants import BEHIND_ENTRIES_MAX
from twisted_kv.errors import NotAuthorized, Unavailable
from twisted_kv.interfaces import CallNotAuthorized, LostAnswer, NotSent
from twisted_kv.operations.cluster_status.query import IPlainNetwork
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.settings.host_access import read_access
from twisted_kv.storage.home_paths import expand_home


@STATUS.command("probe")
@click.argument("endpoint", required=False)
@click.option("--serving", is_flag=True, help="Exit with 1 unless the server has a leader, is caught up, and votes.")
@pass_connection_options
def probe_command(options: ConnectionOptions, endpoint: str | None, serving: bool) -> int:
    """Check the health of one server or host.

    Sends one request to ENDPOINT, without retries, and prints its state. Exits with 4 if there is no response. With
    --data and no ENDPOINT, checks the local host, which counts as serving only if all its servers are.

    \b
    twisted-kv probe --timeout 5 tcp:127.0.0.1:7101
    twisted-kv probe --timeout 5 --serving tcp:127.0.0.1:7101
    twisted-kv --data /var/lib/kv probe --serving
    """
    if endpoint is not None:
        parse_endpoint(endpoint)
    elif options.data is None:
        raise click.UsageError("Missing argument 'ENDPOINT': name a server, or give --data for a host.")
    elif (directory := HostDirectory(Path(expand_home(options.data)))).is_in_use and directory.load() is None:
        return _report(options, {"host": {"role": "waiting"}}, serving)

    async def work(reactor: Any) -> int:
        asked = endpoint or read_access(options.data or "")[0][0]
        network = options.network(reactor)
        try:
            return _report(options, await query_members(network, asked, options.timeout_seconds), serving)
        finally:
            await network.close()

    return run(work)


def _report(options: ConnectionOptions, members: Mapping[str, Mapping[str, Any]], serving: bool) -> int:
    if options.as_json:
        render.write_json({kind: member["role"] for kind, member in members.items()})
    else:
        render.write_line(", ".join(f"{kind} {member['role']}" for kind, member in members.items()))
    problems = [problem for kind, member in members.items() if (problem := _serving_problem(kind, member))]
    if serving and problems:
        write_error("; ".join(problems))
        return ExitStatus.NO
    return ExitStatus.DONE


async def query_members(network: IPlainNetwork, endpoint: str, timeout: float) -> Mapping[str, Mapping[str, Any]]:
    """Return the status of each of a server's members, by kind. A kv-node has two.

    Raises:
        NotAuthorized: the server has refused the login.
        Unavailable: the server did not answer in time.
    """
    try:
        answer = await network.ask(endpoint, "status", timeout=timeout)
    except CallNotAuthorized as error:
        raise NotAuthorized(str(error)) from None
    except (NotSent, LostAnswer) as error:
        raise Unavailable(f"{endpoint} does not answer: {error}") from None
    if not isinstance(answer, dict):
        raise Unavailable(f"{endpoint} answers, but is not a server of twisted-kv")
    return {answer["kind"]: answer} if "kind" in answer else answer


def _serving_problem(kind: str, member: Mapping[str, Any]) -> str:
    """Return why a member is not serving, or "" if it is."""
    if member["role"] == "waiting":
        return "it belongs to no cluster yet"
    if kind == "host":
        servers = [f"{name}: {problem}" for name, problem in member["server_problems"].items() if problem]
        return "; ".join(servers) if member["leader"] else "it cannot report to the controllers"
    if not member["leader"]:
        return f"it knows no leader of its {kind}"
    if member.get("other_group_joined"):
        return "other servers have joined with its gid"
    behind = member.get("behind", 0)
    if behind is None:
        return f"its {kind} is fetching the data of another member"
    if not member.get("voter", True) and not member.get("spare"):
        return f"it does not vote in its {kind} yet"
    is_behind = member.get("late") or behind > BEHIND_ENTRIES_MAX
    return f"its {kind} is {behind} entries behind its leader" if is_behind else ""
