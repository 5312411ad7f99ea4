"""Asks single servers for their status; needs no majority."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any, Final, Protocol

from twisted.internet.defer import CancelledError, Deferred, DeferredList

from twisted_kv.cluster_status.report import Members, MemberStatus, from_plain
from twisted_kv.errors import CommandRefused, NotAuthorized
from twisted_kv.interfaces import CallNotAuthorized
from twisted_kv.state_machine.configuration import is_other_cluster
from twisted_kv.transport.protocol import ADM_EVENTS, EVENTS, EVENTS_REQUEST, EventsRequest

QUERY_SECONDS: Final = 2.0
RETRY_SECONDS: Final = 0.2

Statuses = dict[str, MemberStatus | Exception]
"""Endpoint → status, or the reason why there is none."""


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


async def query_statuses(network: IPlainNetwork, endpoints: Sequence[str], kind: str) -> Statuses:
    """Return the status of each server; of a kv-node, that of its member of this kind: "controller" or "group"."""
    answers = await query_all(network, endpoints, "status")
    return {
        at: from_plain(MemberStatus, {**member_status(answer, kind), "endpoint": at}) if is_status(answer) else answer
        for at, answer in answers.items()
    }


async def query_controllers(network: IPlainNetwork, endpoints: Sequence[str]) -> Statuses:
    """Return the status of the controllers. In place of a host, the controllers that it knows are asked.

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


def controllers_in(answers: Statuses) -> dict[str, MemberStatus]:
    """Return the answers that are the status of a controller; only those contain a configuration."""
    return {at: each for at, each in answers.items() if isinstance(each, MemberStatus) and each.config is not None}


def unqueried_controllers(answers: Statuses) -> list[str]:
    """Return the endpoints of controllers that were not asked, from the peers that the others report.

    Behind proxies the peers use other endpoints than this client. Then the result is empty if as many were asked as
    there are.
    """
    peers = _controller_peers(answers)
    if len(answers) >= len(peers) and not _uses_same_endpoints(answers, peers):
        return []
    asked = {member.node for member in controllers_in(answers).values()}
    return [endpoint for node, endpoint in sorted(peers.items()) if node not in asked and endpoint not in answers]


def unqueried_members(members: Members, asked: Container[str]) -> list[str]:
    """Return the endpoints at which these members of a group reach their other peers, if they were not asked.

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
    """Return the answers without endpoints at which no controller is any more, because it was replaced."""
    peers = _controller_peers(answers)
    if not _uses_same_endpoints(answers, peers):
        return answers
    present = {*peers.values(), *controllers_in(answers)}
    return {at: answer for at, answer in answers.items() if at in present}


def find_foreign_controllers(answers: Statuses) -> dict[str, str]:
    """Return endpoint → cluster of the controllers that belong to another cluster than most."""
    members = controllers_in(answers).values()
    known = [member.cluster for member in members if member.cluster]
    # Of two with as many answers, it is the one with more controllers: often the other one is a kv-node.
    own = max(members, key=lambda member: (known.count(member.cluster), len(member.peers))).cluster if known else ""
    return {member.endpoint: member.cluster for member in members if is_other_cluster(own, member.cluster)}


def _controller_peers(answers: Statuses) -> dict[int, str]:
    """Return node → endpoint of all controllers, as the answering ones report them."""
    return {node: at for member in controllers_in(answers).values() for node, at in member.peers.items()}


def _uses_same_endpoints(answers: Statuses, peers: Mapping[int, str]) -> bool:
    """Return whether this client reaches a controller at the endpoint that the other controllers use."""
    return any(at in peers.values() for at in controllers_in(answers))


def is_status(answer: Any) -> bool:
    """Return whether this is a status, not an exception."""
    return isinstance(answer, dict)


def member_status(answer: Mapping[str, Any], kind: str) -> Mapping[str, Any]:
    """Return the status of the member of this kind; that of a kv-node contains two."""
    member: Mapping[str, Any] = answer.get(kind, answer)
    return member
