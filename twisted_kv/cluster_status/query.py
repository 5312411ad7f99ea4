"""Asks single servers for their status; needs no majority."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any, Final, Protocol

from twisted.internet.defer import CancelledError, Deferred, DeferredList

from twisted_kv.cluster_status.fields import Members, node_of
from twisted_kv.errors import CommandRefused, NotAuthorized
from twisted_kv.interfaces import CallNotAuthorized
from twisted_kv.state_machine.configuration import is_other_cluster
from twisted_kv.transport.protocol import ADM_EVENTS, EVENTS, EVENTS_REQUEST, EventsRequest

QUERY_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 0.2


class IPlainNetwork(Protocol):
    """A network that calls remote names with plain arguments (transport/network)."""

    def ask(self, endpoint: str, name: str, *arguments: Any, timeout: float) -> Deferred[Any]: ...


class IHandlerNetwork(Protocol):
    """A network that calls request handlers (transport/network)."""

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float) -> Deferred[bytes]: ...


async def query_all(network: IPlainNetwork, endpoints: Sequence[str], name: str) -> dict[str, Any]:
    """Return endpoint → result of this remote name, or the exception if there was no answer.

    Raises:
        NotAuthorized: the user is unknown or may not call this name.
    """
    requests = [network.ask(endpoint, name, timeout=QUERY_SECONDS) for endpoint in endpoints]
    answers = await DeferredList(requests, consumeErrors=True)
    for succeeded, answer in answers:
        if not succeeded and answer.check(CancelledError, NotAuthorized):
            answer.raiseException()
        if not succeeded and answer.check(CallNotAuthorized):
            raise NotAuthorized(str(answer.value))
    return {
        endpoint: answer if succeeded else answer.value
        for endpoint, (succeeded, answer) in zip(endpoints, answers, strict=True)
    }


async def query_controllers(network: IPlainNetwork, endpoints: Sequence[str]) -> dict[str, Any]:
    """Return the status of the controllers, as ``query_all``.

    Raises:
        CommandRefused: one of them is a server of a group.
    """
    answers = await query_all(network, endpoints, "status")
    for endpoint, answer in answers.items():
        if is_status(answer) and not is_controller_status(answer):
            raise CommandRefused(f"{endpoint} is a server of group {answer.get('gid')}, not a controller")
    return answers


async def query_events(network: IHandlerNetwork, endpoints: Sequence[str]) -> dict[str, tuple[str, ...] | None]:
    """Return endpoint → latest events of that server as JSON objects; None if there was no valid answer."""
    body = EVENTS_REQUEST.encode(EventsRequest())
    requests = [
        network.call(endpoint, ADM_EVENTS, body, QUERY_SECONDS).addCallback(EVENTS.decode) for endpoint in endpoints
    ]
    answers: list[tuple[bool, Any]] = await DeferredList(requests, consumeErrors=True)
    for succeeded, answer in answers:
        if not succeeded and answer.check(CancelledError):
            answer.raiseException()
    return {
        endpoint: answer.lines if succeeded else None
        for endpoint, (succeeded, answer) in zip(endpoints, answers, strict=True)
    }


def unqueried_controllers(answers: Mapping[str, Any]) -> list[str]:
    """Return the endpoints of controllers that were not asked, from the peers that the others report.

    Behind proxies the peers use other endpoints than this client. Then the result is empty if as many were asked as
    there are.
    """
    peers = _controller_peers(answers)
    if len(answers) >= len(peers) and not _uses_same_endpoints(answers, peers):
        return []
    asked = {
        node_of(member_status(answer, "controller")) for answer in answers.values() if is_controller_status(answer)
    }
    return [endpoint for node, endpoint in sorted(peers.items()) if node not in asked and endpoint not in answers]


def unqueried_members(members: Members, asked: Container[str]) -> list[str]:
    """Return the endpoints at which these members of a group reach their other peers, if they were not asked.

    Behind proxies the peers use other endpoints than this client; then the result is empty.

    >>> unqueried_members([{"node": 1, "endpoint": "a", "peers": {1: "a", 2: "b", 3: "moved"}}], ["a", "b", "c"])
    ['moved']
    """
    peers = {peer for member in members for peer in member.get("peers", {}).items()}
    if not any((node_of(member), member["endpoint"]) in peers for member in members):
        return []
    answering = {*map(node_of, members)}
    return sorted({at for node, at in peers if at and node not in answering and at not in asked})


def without_former_controllers(answers: Mapping[str, Any]) -> dict[str, Any]:
    """Return the answers without endpoints at which no controller is any more, because it was replaced."""
    peers = _controller_peers(answers)
    if not _uses_same_endpoints(answers, peers):
        return dict(answers)
    present = set(peers.values())
    return {at: answer for at, answer in answers.items() if is_controller_status(answer) or at in present}


def find_foreign_controllers(answers: Mapping[str, Any]) -> dict[str, str]:
    """Return endpoint → cluster of the controllers that belong to another cluster than most."""
    clusters = {
        at: str(member_status(answer, "controller").get("cluster", ""))
        for at, answer in answers.items()
        if is_controller_status(answer)
    }
    known = [cluster for cluster in clusters.values() if cluster]

    def size(at: str) -> tuple[int, int]:
        return known.count(clusters[at]), len(_controller_peers({at: answers[at]}))

    # Of two with as many answers, it is the one with more controllers: often the other one is a kv-node.
    own = clusters[max(clusters, key=size)] if known else ""
    return {at: cluster for at, cluster in clusters.items() if is_other_cluster(own, cluster)}


def _controller_peers(answers: Mapping[str, Any]) -> dict[int, str]:
    """Return node → endpoint of all controllers, as the answering ones report them."""
    peers: dict[int, str] = {}
    for answer in answers.values():
        if is_controller_status(answer):
            peers |= member_status(answer, "controller").get("peers", {})
    return peers


def _uses_same_endpoints(answers: Mapping[str, Any], peers: Mapping[int, str]) -> bool:
    """Return whether this client reaches a controller at the endpoint that the other controllers use."""
    return any(is_controller_status(answer) and at in peers.values() for at, answer in answers.items())


def is_status(answer: Any) -> bool:
    """Return whether this is a status, not an exception."""
    return isinstance(answer, dict)


def is_controller_status(answer: Any) -> bool:
    """Return whether this is the status of a controller; only those contain a configuration."""
    return is_status(answer) and "config" in member_status(answer, "controller")


def member_status(answer: Mapping[str, Any], kind: str) -> Mapping[str, Any]:
    """Return the status of the member of this kind; that of a kv-node contains two."""
    member: Mapping[str, Any] = answer.get(kind, answer)
    return member
