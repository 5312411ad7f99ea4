"""Computes the endpoints of a group in the configuration after its members have changed.

Clients may reach the servers at other endpoints than the servers reach each other, for example through proxies. So only
the endpoint of the removed server is deleted, and only that of the new one is added.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from twisted_kv.state_machine.members import Members


class ChangedEndpoints(NamedTuple):
    """Result of ``endpoints_after``.

    Attributes:
        endpoints: for the configuration.
        unclear: those of them that may be the endpoint of the removed server.
    """

    endpoints: tuple[str, ...]
    unclear: tuple[str, ...] = ()


def endpoints_after(
    listed: Sequence[str],
    nodes: Mapping[str, int],
    members: Members,
    added: tuple[int, str] | None = None,
    removed: int = 0,
) -> ChangedEndpoints:
    """Return the endpoints of a group after a change of its members.

    The result depends on the present members only, not on what the last command did: so a command that was interrupted
    can be repeated.

    Args:
        listed: endpoints in the configuration.
        nodes: endpoint → number of the member that answers there; without those that do not answer.
        members: after the change.
        added: number and endpoint of the new server.
        removed: number of the removed server; 0: none.

    >>> from twisted_kv.state_machine.members import formed_members
    >>> after = formed_members({1: "a", 4: "d"}, {1: "inner1", 4: "inner4"})
    >>> endpoints_after(["proxy1", "proxy2"], {"proxy1": 1}, after, (4, "inner4"), 2).endpoints
    ('proxy1', 'inner4')
    """
    inner = {each.endpoint: each.node for each in (*members.places, *members.spares)}
    found = {endpoint: nodes.get(endpoint, inner.get(endpoint, 0)) for endpoint in listed}
    is_listed = added is not None and (added[1] in listed if added[0] == removed else added[0] in found.values())
    kept = [each for each in listed if not removed or found[each] != removed or (removed, each) == added]
    unclear: list[str] = []
    if removed and len(kept) == len(listed):
        # The removed server does not answer: its endpoint is the one that belongs to no other server.
        unclear = [endpoint for endpoint in listed if not found[endpoint]]
        missing = {*inner.values(), *members.incarnations} - {*found.values()} - ({added[0]} if added else set())
        if len(unclear) <= len(missing):
            unclear = []
        elif not missing:
            kept, unclear = [endpoint for endpoint in listed if found[endpoint]], []
    if added is not None and members.find(added[0]) is not None and not is_listed:
        kept.append(added[1])
    return ChangedEndpoints(tuple(kept), tuple(unclear))
