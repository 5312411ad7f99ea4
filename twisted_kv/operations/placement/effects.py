"""Converts a placement step into changes to the host table and the configuration."""

from collections.abc import Callable
from typing import Final, Literal

from msgspec.structs import replace

from twisted_kv.operations.placement.layout import Action, Layout, PlacementStep
from twisted_kv.operations.placement.occupancy import Occupancy
from twisted_kv.state_machine.controller_commands import ConfigurationChange, Exchange, Join, Leave, Move, Readdress
from twisted_kv.state_machine.hosts import HostRow, HostsChange, ServerRow

REMOVED_KEPT: Final = 100
"""This many removed hosts stay in the table, so that a returning host learns that it was removed."""


def effect_of(step: PlacementStep, layout: Layout) -> tuple[HostsChange, ConfigurationChange | None]:
    """Return the changes for a step that is not a request to a group."""
    header, rows = layout.header, {host.row.id: host.row for host in layout.hosts}
    before, dropped = dict(rows), list[str]()
    occupancy, change = Occupancy(layout), None

    def set_stage(stage: Literal["runs", "deletes"], is_meant: Callable[[ServerRow], bool]) -> None:
        for id, row in rows.items():
            if any(map(is_meant, row.servers)):
                servers = [replace(each, stage=stage) if is_meant(each) else each for each in row.servers]
                rows[id] = replace(row, servers=tuple(servers))

    # A group that has a leader was founded, and must not be founded again if its directory is lost.
    set_stage("runs", lambda server: server.stage == "founds" and server.gid in layout.groups)
    match step.action:
        case Action.FOUND:
            header = replace(header, last_gid=step.gid, used_slots=step.used_slots or header.used_slots)
            rows[step.host] = rows[step.host].with_server(step.gid, step.node, header.settings.consensus, founds=True)
        case Action.ASSIGN:
            others = occupancy.servers[step.gid]
            node = 1 + max([layout.groups[step.gid].members.last_node, *others])
            rows[step.host] = rows[step.host].with_server(step.gid, node, others[min(others)].server.consensus)
        case Action.DELETE:
            set_stage("deletes", lambda server: server.id == (step.gid, step.node))
        case Action.DISSOLVE:
            set_stage("deletes", lambda server: server.gid == step.gid)
        case Action.RETIRE:
            dropped = _oldest_removed([*rows.values()])
            rows[step.host] = replace(rows[step.host], state="removed")
        case _:
            change = _configuration_change(step, occupancy)
    changed = tuple([row for id, row in rows.items() if row != before[id] and id not in dropped])
    return HostsChange(header, changed, tuple(dropped)), change


def _oldest_removed(rows: list[HostRow]) -> list[str]:
    removed = sorted([row for row in rows if row.state == "removed"], key=lambda row: row.version, reverse=True)
    return [row.id for row in removed[REMOVED_KEPT - 1 :]]


def _configuration_change(step: PlacementStep, occupancy: Occupancy) -> ConfigurationChange:
    if step.action is Action.LEAVE:
        return Leave((step.gid,))
    if step.action is Action.READDRESS:
        return Readdress(step.gid, step.endpoints)
    if step.action is Action.EXCHANGE and len(step.numbers) == 1:
        return Move(step.numbers[0], step.gid)
    if step.action is Action.EXCHANGE:
        return Exchange(step.numbers[0], step.numbers[1], occupancy.layout.configuration.num)
    assert step.action is Action.JOIN, step
    groups = [(gid, tuple([each.endpoint for each in occupancy.needed(gid).values()])) for gid in step.numbers]
    identities = [(gid, occupancy.layout.groups[gid].members.identity) for gid in step.numbers]
    return Join(tuple(groups), tuple(identities))
