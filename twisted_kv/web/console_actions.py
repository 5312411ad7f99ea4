"""Changes that administrators can make in the console: move a shard, remove a group or a host, or change servers.

A plan is made by the same function as in the controller. A change is made only if the configuration, or the servers of
the group, still match the plan. All calls go through a ControllerClerk for the administrator: the controller
checks and records them.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred

from twisted_kv.client.admin_arguments import leave_command, move_command
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.operations.cluster_status.change_plan import change_warnings, plan_change, plan_lines, with_warnings
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.operations.cluster_status.server_plan import plan_servers, server_plan_lines, server_warnings
from twisted_kv.operations.hosts.messages import Overview
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller_commands import Leave, Move
from twisted_kv.state_machine.members import MembersReport, ServerChange
from twisted_kv.transport.endpoints import check_endpoint

CHANGE_TIMEOUT_SECONDS: Final = 10.0
HOST_ID_CHARACTERS_MAX: Final = 64

ControllerFunctions = Mapping[str, Callable[..., Deferred[Any]]]
"""A ControllerClerk's ``query``, ``move`` and ``leave``; ``servers`` and ``change_servers`` from web/server_changes;
and on a host, also ``hosts``, ``remove_host`` and ``keep_host``, which call a HostAdmin.
"""


class HostRemoval(NamedTuple):
    """A request to remove the host with this ID, or to cancel its removal."""

    id: str
    cancels: bool


async def plan(names: ControllerFunctions, wanted: Mapping[str, Any], report: ClusterReport) -> dict[str, Any]:
    """Return a preview of a change: the ``configuration`` it is based on, whether it ``changes`` it, and ``lines``.

    For a change of servers, ``configuration`` is the number of membership changes so far.

    Raises:
        KVError: it would be refused, or no controller answers.
    """
    change = parse_change(wanted)
    if isinstance(change, HostRemoval):
        return await _plan_removal(names, change)
    if isinstance(change, ServerChange):
        servers: MembersReport = await names["servers"](change.gid)
        effect = with_warnings(plan_servers(servers, change), server_warnings(report, servers, change))
        return {"configuration": servers.num, "changes": effect["changes"], "lines": server_plan_lines(effect)}
    newest: Configuration = await names["query"](-1, timeout=CHANGE_TIMEOUT_SECONDS)
    _check_a_group_remains(newest, change)
    found = with_warnings(plan_change(newest, change, report.groups), change_warnings(report, change, newest))
    lines = plan_lines(found)
    return {"configuration": newest.num, "changes": found["changes"], "lines": lines[:-1] or lines}


def _check_a_group_remains(newest: Configuration, change: Move | Leave) -> None:
    if isinstance(change, Leave) and newest.groups and newest.groups.keys() <= {*change.gids}:
        raise BadRequest("this is the only group, and without it no key could be read or written: join another first")


async def _plan_removal(names: ControllerFunctions, change: HostRemoval) -> dict[str, Any]:
    overview: Overview = await _host_function(names, "hosts")()
    host = next((each for each in overview.hosts if each.id == change.id and each.state != "removed"), None)
    if host is None:
        raise BadRequest("this host is no longer in the cluster")
    servers = ", ".join([server.name for server in host.servers if server.role != "unneeded"]) or "none"
    lines = [
        f"The servers of {host.name} are replaced on other hosts: {servers}.",
        "The host then deletes its data and its keys, and exits. It may be switched off when it has left the list.",
        "The removal is refused if the data would have no place.",
        *filter(None, [overview.zone_warning({host.id})]),
    ]
    kept = [f"{host.name} stays in the cluster, and gets its share of the servers again."]
    return {"configuration": 0, "changes": True, "lines": kept if change.cancels else lines}


def _host_function(names: ControllerFunctions, name: str) -> Callable[..., Deferred[Any]]:
    if name not in names:
        raise BadRequest("only the console of a host can remove a host")
    return names[name]


async def list_servers(names: ControllerFunctions, wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Return a group's ``servers`` (each with node, endpoint and text), and ``next_node``, the first unused number.

    Raises:
        KVError: there is no such group, or its leader does not answer.
    """
    gid = wanted.get("gid")
    if type(gid) is not int:
        raise WrongType("the number of a group is an integer")
    report: MembersReport = await names["servers"](gid)
    spares = {spare.node for spare in report.spares}
    progress = {each.node: f"spare, {each.text}" if each.node in spares else each.text for each in report.progress}
    servers = [
        {"node": server.node, "endpoint": server.endpoint, "text": progress.get(server.node, "leader")}
        for server in (*report.voters, *report.learners)
    ]
    return {"servers": servers, "next_node": report.last_node + 1}


async def make_change(names: ControllerFunctions, wanted: Mapping[str, Any]) -> dict[str, Any]:
    """Make a change. Return the new ``configuration`` number, or the ``group`` or ``host`` that was changed.

    Raises:
        KVError: it was refused, no controller answers, or the outcome is unknown.
    """
    change, planned_num = parse_change(wanted), wanted.get("configuration")
    if type(planned_num) is not int:  # isinstance would accept True
        raise WrongType(f"a configuration is an integer, not {type(planned_num).__name__}")
    if isinstance(change, HostRemoval):
        await _host_function(names, "keep_host" if change.cancels else "remove_host")(change.id)
        return {"host": change.id, "cancelled": change.cancels}
    if isinstance(change, ServerChange):
        servers: MembersReport = await names["servers"](change.gid)
        if servers.num != planned_num:
            raise BadRequest("the servers were changed meanwhile: make a new plan")
        await names["change_servers"](change)
        return {"group": change.gid or "controller"}
    newest: Configuration = await names["query"](-1, timeout=CHANGE_TIMEOUT_SECONDS)
    if newest.num != planned_num:
        raise BadRequest(f"configuration {newest.num} was created meanwhile: make a new plan")
    _check_a_group_remains(newest, change)
    if isinstance(change, Move):
        made = await names["move"](change.shard, change.gid, timeout=CHANGE_TIMEOUT_SECONDS)
    else:
        made = await names["leave"](list(change.gids), timeout=CHANGE_TIMEOUT_SECONDS)
    return {"configuration": made.num}


def parse_change(wanted: Mapping[str, Any]) -> Move | Leave | ServerChange | HostRemoval:
    """Return the change that a browser requests.

    Raises:
        BadRequest: there is no such change.
        WrongType: a shard, group or server number is not an integer.
    """
    if wanted.get("kind") == "move":
        return move_command(wanted.get("shard"), wanted.get("gid"))  # type: ignore[arg-type]
    if wanted.get("kind") == "leave":
        return leave_command([wanted.get("gid")])  # type: ignore[list-item]
    if wanted.get("kind") == "servers":
        return _parse_server_change(wanted)
    if wanted.get("kind") in ("remove_host", "keep_host"):
        if not isinstance(id := wanted.get("host"), str) or not (id.isalnum() and len(id) <= HOST_ID_CHARACTERS_MAX):
            raise WrongType("a host is named by its id")
        return HostRemoval(id, wanted["kind"] == "keep_host")
    raise BadRequest("the kind of a change must be move, leave or servers, or remove_host or keep_host")


def _parse_server_change(wanted: Mapping[str, Any]) -> ServerChange:
    """Parse a ServerChange from the fields ``gid``, ``removed``, ``node`` and ``endpoint``.

    A ``gid`` of 0 means the controllers. A ``removed`` or ``node`` of 0 means no server.
    """
    numbers = [wanted.get(name) for name in ("gid", "removed", "node")]
    if not all(type(number) is int for number in numbers):
        raise WrongType("the numbers of a group and its servers are integers")
    gid, removed, node = map(int, numbers)  # type: ignore[arg-type]
    endpoint = wanted.get("endpoint")
    if not (removed or node) or min(gid, removed, node) < 0:
        raise BadRequest("name a server to add or to remove")
    if not node:
        return ServerChange(gid, None, removed)
    if not isinstance(endpoint, str):
        raise WrongType("an endpoint must be text, such as tcp:10.0.0.4:7101")
    try:
        check_endpoint(endpoint)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    return ServerChange(gid, (node, endpoint), removed)
