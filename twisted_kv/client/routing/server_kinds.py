"""Finds out whether the given controllers are servers of groups, a common mistake."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from twisted.internet.defer import DeferredList
from twisted.python.failure import Failure

from twisted_kv.codec import Malformed
from twisted_kv.interfaces import CallNotAuthorized, INetwork
from twisted_kv.transport.protocol import IAM, WHO, WHO_REQUEST, Who


async def find_groups(network: INetwork, endpoints: Sequence[str], timeout: float) -> str:
    """Return an error text if all these servers belong to groups, else "".

    Args:
        endpoints: of servers of which at least one does not know the requests to controllers. That alone is no proof:
            a controller that is starting does not know them yet.
    """
    request = WHO_REQUEST.encode(Who())
    answers: Any = await DeferredList(
        [network.call(endpoint, WHO, request, timeout) for endpoint in endpoints], consumeErrors=True
    )
    groups = [_group_of(answer) for _, answer in answers]
    if not all(groups):
        return ""
    return f"{endpoints[0]} is a server of {groups[0]}, not a controller: give the endpoints of the controllers"


def _group_of(answer: bytes | Failure) -> str:
    """Return the group of a server by its answer; "" if it is another server, or did not answer."""
    if isinstance(answer, Failure):
        # Only administrators learn the number. A server that refuses this has started.
        return "a group" if isinstance(answer.value, CallNotAuthorized) else ""
    try:
        gid = IAM.decode(answer).gid
    except Malformed:
        return ""
    return f"group {gid}" if gid else ""
