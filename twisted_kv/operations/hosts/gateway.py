"""A host's port. It forwards requests to the controllers, so a client needs only the address of any one host.

It also takes the reports of hosts that cannot reach the controllers themselves, because they have no certificate yet.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, succeed

from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import NO_CLUSTER
from twisted_kv.consensus.types import NOBODY
from twisted_kv.errors import KVError, Overloaded, Unavailable
from twisted_kv.interfaces import Handler, INetwork, LeaderCall, LostAnswer, NotSent
from twisted_kv.operations.hosts.messages import ENROLL_REQUESTS, HOST_REPORTS, ReportAnswer, as_answer, from_answer
from twisted_kv.operations.hosts.supervisor import Supervisor
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES
from twisted_kv.state_machine.members import CONTROLLERS
from twisted_kv.transport import protocol
from twisted_kv.transport.protocol import (
    ANSWERS,
    FIND_LEADERS,
    IAM,
    Busy,
    ErrorAnswer,
    FindLeader,
    Iam,
    NotLeading,
    ReachableLeader,
    Unsettled,
    WrongCluster,
)

FORWARD_SECONDS: Final = 3.0
PROBE_SECONDS: Final = 1.0
LONG_POLL_PROBE: Final = FIND_LEADERS.encode(FindLeader(FORWARD_SECONDS))
FORWARDED_VERBS: Final = (
    protocol.CTL_ENROLL,
    protocol.CTL_CHANGE,
    protocol.CTL_USERS,
    protocol.CTL_AUDIT,
    protocol.ADM_MEMBERS,
)


class HostGateway:
    """The handlers of a host.

    Args:
        sign: adds certificates for a public key and additional names to a response, if this host can sign. Raises
            ValueError if the key or the names are invalid.
    """

    def __init__(
        self,
        supervisor: Supervisor,
        network: INetwork,
        call_leader: LeaderCall,
        sign: Callable[[ReportAnswer, bytes, Sequence[str]], ReportAnswer],
    ) -> None:
        self._supervisor = supervisor
        self._network = network
        self._call_leader = call_leader
        self._sign = sign
        self._rotation = 0

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        forwarding = {verb: partial(self._answer, partial(self._forward, verb)) for verb in FORWARDED_VERBS}
        return forwarding | {
            protocol.CTL_QUERY: partial(self._answer, self._query),
            protocol.FIND_LEADER: partial(self._answer, self._find_leader),
            protocol.ADM_HOSTS: partial(self._answer, self._forward_hosts_request),
            protocol.HOST_ENROLL: partial(self._answer, self._enroll),
            protocol.WHO: self._identify,
        }

    def _answer(self, answer: Callable[[bytes], Any], body: bytes) -> Deferred[bytes]:
        return ensureDeferred(answer(body)).addCallback(ANSWERS.encode)

    async def _query(self, body: bytes) -> Any:
        """Respond to a new client's query for the cluster ID (client/routing/cluster_vote); forward any other query."""
        supervisor = self._supervisor
        assignment = supervisor.record.assignment
        with suppress(Malformed):
            if CONFIGURATION_QUERIES.decode(body).cluster == NO_CLUSTER and assignment.cluster:
                known = {*assignment.gateways, *assignment.neighbours.values()}
                if max(len(known), len(supervisor.controllers)) > 1:  # a single host must not look like two servers
                    known.update(supervisor.controllers)
                return WrongCluster(NOBODY, assignment.cluster, NO_CLUSTER, endpoints=tuple(sorted(known)))
        return await self._forward(protocol.CTL_QUERY, body)

    async def _find_leader(self, body: bytes) -> Any:
        """Respond to a leader probe.

        The host presents itself as the leader if its controller can reach the real one.
        """
        try:
            seconds = FIND_LEADERS.decode(body).seconds
        except Malformed as error:
            return ErrorAnswer(NOBODY, "BadRequest", str(error))
        # Only a controller that has just responded may hold the probe: a frozen one would look the same.
        answer = await self._forward(protocol.FIND_LEADER, FIND_LEADERS.encode(FindLeader(0.0)), PROBE_SECONDS)
        if isinstance(answer, ReachableLeader) and answer.leader == NOBODY and seconds:
            rotation = self._rotation
            answer = await self._forward(protocol.FIND_LEADER, LONG_POLL_PROBE, FORWARD_SECONDS + PROBE_SECONDS)
            if getattr(answer, "leader", NOBODY) == NOBODY:  # that controller may be cut off from the others
                self._rotation = rotation + 1
        elif isinstance(answer, NotLeading):
            return ErrorAnswer(NOBODY, "Unavailable", "no controller has answered the probe")
        return ReachableLeader(answer.leader, answer.leader) if isinstance(answer, ReachableLeader) else answer

    async def _forward(self, verb: str, body: bytes, seconds: float = FORWARD_SECONDS) -> Any:
        """Forward a request to the controllers, and return the response of the first one that executes it.

        If the outcome is unknown, the request is not sent again: only the original sender may retry it.
        """
        # Try the local controller first, so that the failure of another host causes no delay.
        row = self._supervisor.record.row
        own = [row.address.endpoint(server.slot) for server in row.needed_servers]
        controllers = sorted(self._supervisor.controllers, key=lambda endpoint: endpoint not in own)
        for _ in controllers:
            rotation = self._rotation
            try:
                answer = await self._network.call(controllers[rotation % len(controllers)], verb, body, seconds)
                decoded = ANSWERS.decode(answer)
                if not isinstance(decoded, NotLeading) and not (isinstance(decoded, Busy) and not decoded.leads):
                    return decoded
            except NotSent:
                pass
            except LostAnswer, Malformed:
                self._rotation = rotation + 1
                return Unsettled(NOBODY, NOBODY)
            self._rotation = rotation + 1
        return NotLeading(NOBODY, NOBODY)

    async def _forward_hosts_request(self, body: bytes) -> Any:
        """Forward an ADM_HOSTS request to the controller leader. It is safe to retry, so it can avoid broken links."""
        try:
            return await self._call_leader(self._supervisor.controllers, protocol.ADM_HOSTS, body, FORWARD_SECONDS)
        except Unavailable, Overloaded:
            return Unsettled(NOBODY, NOBODY)
        except KVError as error:
            return ErrorAnswer(NOBODY, type(error).__name__, error.text)

    async def _enroll(self, body: bytes) -> Any:
        try:
            request = ENROLL_REQUESTS.decode(body)
            # Anyone can send this request. It is accepted only with a token or the secret of a known host.
            report = HOST_REPORTS.encode(replace(request.report, initial_settings=None, users=None, waits=False))
            answer = await self._call_leader(
                self._supervisor.controllers, protocol.HOST_REPORT, report, FORWARD_SECONDS
            )
            if isinstance(answer, ErrorOutcome) or not request.public_key:
                return answer
            return as_answer(self._sign(from_answer(answer, ReportAnswer), request.public_key, request.names))
        except ValueError as error:
            return ErrorAnswer(NOBODY, "BadRequest", str(error))
        except KVError:
            return Busy(NOBODY, 1.0)

    def _identify(self, _: bytes) -> Deferred[bytes]:
        """Respond to WHO as a controller without a node number, listing the controllers' addresses."""
        supervisor = self._supervisor
        controllers = tuple(supervisor.peers_of(CONTROLLERS).items())
        iam = Iam(CONTROLLERS, NOBODY, "", supervisor.record.assignment.cluster, voters=controllers)
        return succeed(IAM.encode(iam))
