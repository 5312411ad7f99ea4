"""Asks single servers for their status; needs no majority."""

from collections.abc import Container, Mapping, Sequence
from typing import Any, Final, Protocol

from twisted.internet.defer import CancelledError, Deferred, DeferredList

from twisted_kv.common.status_fields import from_plain
from twisted_kv.errors import CommandRefused, NotAuthorized
from twisted_kv.interfaces import CallNotAuthorized
from twisted_kv.operations.cluster_status.report import Members, MemberStatus
from twisted_kv.state_machine.configuration import is_other_cluster
from twisted_kv.transport.protocol import ADM_EVENTS, EVENTS, EVENTS_REQUEST, EventsRequest

QUERY_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 0.2

Statuses = dict[str, MemberStatus | Exception]
"""Maps each endpoint to its status, or to the exception if it did not respond."""


class IPlainNetwork(Protocol):
    """A network that calls remote names with plain arguments (transport/network)."""

    def ask(self, endpoint: str, name: str, *arguments: Any, timeout: float) -> Deferred[Any]: ...


class IHandlerNetwork(Protocol):
    """A network that calls request handlers (transport/network)."""

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float) -> Deferred[bytes]: ...


async def query_all(network: IPlainNetwork, endpoints: Sequence[str], name: str) -> dict[str, Any]:
    """Call a remote name on all endpoints. Return each one's result, or the exception if it did not respond.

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


async def query_statuses(network: IPlainNetwork, endpoints: Sequence[str], kind: str) -> Statuses:
    """Return each server's status. For a kv-node, ``kind`` selects its "controller" or "group" member."""
    answers = await query_all(network, endpoints, "status")
    return {
        at: from_plain(MemberStatus, {**member_status(answer, kind), "endpoint": at}) if is_status(answer) else answer
        for at, answer in answers.items()
    }


async def query_controllers(network: IPlainNetwork, endpoints: Sequence[str]) -> Statuses:
    """Return the controllers' statuses. A host's endpoint is replaced by the controllers that it knows.

    Raises:
        CommandRefused: one of them is a server of a group.
    """
    answers = await query_statuses(network, endpoints, "controller")
    hosts = {at: each for at, each in answers.items() if isinstance(each, MemberStatus) and each.kind == "host"}
    if hosts:
        known = {at for host in hosts.values() for at in host.peers.values() if at}
        answers = {at: answer for at, answer in answers.items() if at not in hosts}
        answers |= await query_statuses(network, sorted(known - answers.keys()), "controller")
    for endpoint, answer in answers.items():
        if isinstance(answer, MemberStatus) and answer.config is None:
            raise CommandRefused(f"{endpoint} is a server of group {answer.gid}, not a controller")
    return answers


async def query_events(network: IHandlerNetwork, endpoints: Sequence[str]) -> dict[str, tuple[str, ...] | None]:
    """Return each server's latest events as JSON objects, or None if it sent no valid response, by endpoint."""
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


def controllers_in(answers: Statuses) -> dict[str, MemberStatus]:
    """Return the answers that are the status of a controller; only those contain a configuration."""
    return {at: each for at, each in answers.items() if isinstance(each, MemberStatus) and each.config is not None}


def unqueried_controllers(answers: Statuses) -> list[str]:
    """Return the endpoints of controllers that were not asked, from the peers that the others report.

    Behind proxies, the peers use different endpoints than this client. The result is then empty if the number of
    queried endpoints already equals or exceeds the number of peers.
    """
    peers = _controller_peers(answers)
    if len(answers) >= len(peers) and not _uses_same_endpoints(answers, peers):
        return []
    asked = {member.node for member in controllers_in(answers).values()}
    return [endpoint for node, endpoint in sorted(peers.items()) if node not in asked and endpoint not in answers]


def unqueried_members(members: Members, asked: Container[str]) -> list[str]:
    """Return the peer endpoints that a group's members report and that have not been queried yet.

    Behind proxies the peers use other endpoints than this client; then the result is empty.

    >>> unqueried_members([MemberStatus(node=1, endpoint="a", peers={1: "a", 2: "b", 3: "moved"})], ["a", "b", "c"])
    ['moved']
    """
    peers = {peer for member in members for peer in member.peers.items()}
    if not any((member.node, member.endpoint) in peers for member in members):
        return []
    answering = {member.node for member in members}
    return sorted({at for node, at in peers if at and node not in answering and at not in asked})


def without_former_controllers(answers: Statuses) -> Statuses:
    """Return the responses without the endpoints of controllers that have been replaced."""
    peers = _controller_peers(answers)
    if not _uses_same_endpoints(answers, peers):
        return answers
    present = {*peers.values(), *controllers_in(answers)}
    return {at: answer for at, answer in answers.items() if at in present}


def find_foreign_controllers(answers: Statuses) -> dict[str, str]:
    """Return the cluster ID of each controller that belongs to a different cluster than most, by endpoint."""
    members = controllers_in(answers).values()
    known = [member.cluster for member in members if member.cluster]
    # In a tie, prefer the cluster with more controllers, since the other one is often a kv-node.
    own = max(members, key=lambda member: (known.count(member.cluster), len(member.peers))).cluster if known else ""
    return {member.endpoint: member.cluster for member in members if is_other_cluster(own, member.cluster)}


def _controller_peers(answers: Statuses) -> dict[int, str]:
    """Return node → endpoint of all controllers, as the answering ones report them."""
    return {node: at for member in controllers_in(answers).values() for node, at in member.peers.items()}


def _uses_same_endpoints(answers: Statuses, peers: Mapping[int, str]) -> bool:
    """Return whether this client reaches a controller at the endpoint that the other controllers use."""
    return any(at in peers.values() for at in controllers_in(answers))


def is_status(answer: Any) -> bool:
    """Return whether a query result is a status rather than an exception."""
    return isinstance(answer, dict)


def member_status(answer: Mapping[str, Any], kind: str) -> Mapping[str, Any]:
    """Return the status of the member of this kind. A kv-node's status contains two members."""
    member: Mapping[str, Any] = answer.get(kind, answer)
    return member
