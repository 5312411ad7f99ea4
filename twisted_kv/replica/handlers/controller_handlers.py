"""Handles a controller's requests, which read and change the configuration and the users, and read the audit log.

A client may know only one controller, which need not be the leader. That controller forwards the request to the leader,
at most once and with the same body, so that it is executed only once.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.python.failure import Failure

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.common.constants import NO_CLUSTER
from twisted_kv.common.memory.group_room import OVERFLOW_ADVICE, find_overflow
from twisted_kv.consensus.types import NOBODY
from twisted_kv.interfaces import Handler, INetwork, LostAnswer, NotSent
from twisted_kv.replica.handlers.base import (
    NOT_READY_SECONDS,
    HandlerContext,
    Handlers,
    IRequestReplica,
    RequestFunction,
    unchanged,
)
from twisted_kv.replica.handlers.group_reports import GroupReports
from twisted_kv.state_machine.commands import ErrorOutcome
from twisted_kv.state_machine.configuration import Configuration, is_other_cluster
from twisted_kv.state_machine.controller.config_changes import NOT_LOST_ADVICE, apply_change, lost_configurations_text
from twisted_kv.state_machine.controller_commands import (
    ADMIN_COMMANDS,
    AUDIT_QUERIES,
    CLAIMS,
    CONFIGURATION_QUERIES,
    CONTROLLER_COMMANDS,
    END_EPOCHS,
    OPEN_ADMIN_SESSIONS,
    USER_QUERIES,
    Abandon,
    AdminCommand,
    Arrive,
    Claim,
    ConfigurationAnswer,
    ConfigurationChange,
    EndEpoch,
    Exchange,
    Join,
    Leave,
    Move,
    OpenAdminSession,
    QueryAudit,
    QueryConfiguration,
    QueryUsers,
)
from twisted_kv.transport.protocol import (
    ANSWERS,
    CTL_AUDIT,
    CTL_CHANGE,
    CTL_CLAIM,
    CTL_END_EPOCH,
    CTL_ENROLL,
    CTL_NEXT,
    CTL_QUERY,
    CTL_USERS,
    Busy,
    ErrorAnswer,
    NotLeading,
    Unsettled,
    WrongCluster,
    cluster_of,
)

LEADER_SECONDS: Final = 2.0
WAIT_SECONDS: Final = 0.2
MAJORITY_RUNS: Final = (
    "the group has not lost its majority: its servers still ask for configurations, with writes that the recovered one "
    f"may lack. {NOT_LOST_ADVICE}"
)
NOT_LOST: Final = "the group is not lost: its servers still ask for configurations. Remove it with twisted-kv leave"
FORWARDED: Final = "peer_"
"""The verb prefix for forwarded requests, which are not forwarded again."""


class ControllerHandlers(Handlers):
    """The request handlers of one controller.

    Args:
        peers: the endpoint of every controller, by node.
        wall: returns the Unix time, for the audit log and for grace periods.
        lost: the endpoints of the controllers that were lost before a recovery. New clients may still list them.
    """

    def __init__(
        self,
        context: HandlerContext,
        peers: Mapping[int, str],
        network: INetwork,
        wall: Callable[[], float],
        lost: Collection[str] = (),
    ) -> None:
        super().__init__(context)
        self._peers = peers
        self._lost = lost
        self._network = network
        self._wall = wall
        self._reports = GroupReports(self._clock.seconds)

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb. The verbs with the prefix FORWARDED are for other controllers."""
        requests: dict[str, tuple[Codec[Any], RequestFunction]] = {
            CTL_ENROLL: (OPEN_ADMIN_SESSIONS, self.enroll),
            CTL_CHANGE: (ADMIN_COMMANDS, self.change),
            CTL_CLAIM: (CLAIMS, self.claim),
            CTL_END_EPOCH: (END_EPOCHS, self.end_epoch),
            CTL_QUERY: (CONFIGURATION_QUERIES, self.query),
            CTL_NEXT: (CONFIGURATION_QUERIES, self._query_with_users),
            CTL_USERS: (USER_QUERIES, self.read),
            CTL_AUDIT: (AUDIT_QUERIES, self.read),
        }
        own = {verb: self._handler(verb, partial(self._if_own_cluster, *how)) for verb, how in requests.items()}
        passed_on = {verb: self._forwarding(verb, handler) for verb, handler in own.items()}
        passed_on[CTL_NEXT] = partial(self._when_changed, passed_on[CTL_NEXT])
        return passed_on | {FORWARDED + verb: handler for verb, handler in own.items()}

    def _if_own_cluster(self, codec: Codec[Any], answering: RequestFunction, body: bytes) -> Deferred[Any]:
        request = codec.decode(body)
        replica, own = self._replica(), request.cluster and self._own_cluster()
        if not is_other_cluster(own, request.cluster):
            return answering(request)
        is_successor = (
            replica is not None and replica.query(QueryConfiguration(0, cluster=request.cluster)).is_successor
        )
        endpoints = tuple(sorted({*self._peers.values(), *self._lost})) if request.cluster == NO_CLUSTER else ()
        return self._answer(WrongCluster(self._node, own, request.cluster, is_successor, endpoints))

    def _forwarding(self, verb: str, handler: Handler) -> Handler:
        def answer(body: bytes) -> Deferred[bytes]:
            return handler(body).addCallback(self._forward, verb, body)

        return answer

    def _forward(self, answer: bytes, verb: str, body: bytes) -> bytes | Deferred[bytes]:
        """If the local answer is NotLeading, forward the request and return the leader's answer instead."""
        refusal = ANSWERS.decode(answer)
        # During an epoch change, the last known leader may no longer be a controller.
        if not isinstance(refusal, NotLeading) or refusal.leader == self._node or refusal.leader not in self._peers:
            return answer
        asked = self._network.call(self._peers[refusal.leader], FORWARDED + verb, body, LEADER_SECONDS)
        # A frozen leader would never answer. The client cannot notice that, because this controller is responsive.
        replaced = self._long_polls.wait_until(partial(self._is_replaced, refusal.leader), 2 * LEADER_SECONDS)
        replaced.addCallbacks(lambda _: asked.cancel() if self._is_replaced(refusal.leader) else None, lambda _: None)
        asked.addBoth(_cancel_other, replaced)
        return asked.addCallbacks(self._on_forwarded, self._on_forward_failed, (answer,), errbackArgs=(answer, refusal))

    def _is_replaced(self, leader: int) -> bool:
        replica = self._replica()
        return replica is not None and replica.soft_state.leader not in (leader, NOBODY)

    def _on_forwarded(self, forwarded: bytes, answer: bytes) -> bytes:
        """Return the leader's answer, unless a controller of another cluster now has its address."""
        with suppress(Malformed):
            if is_other_cluster(self._own_cluster(), cluster_of(ANSWERS.decode(forwarded))):
                return answer
        return forwarded

    def _on_forward_failed(self, failure: Failure, answer: bytes, refusal: NotLeading) -> bytes:
        if failure.check(NotSent):
            return answer
        failure.trap(LostAnswer, CancelledError)
        return ANSWERS.encode(Unsettled(self._node, refusal.leader))

    def enroll(self, command: OpenAdminSession) -> Deferred[Any]:
        """Handle CTL_ENROLL."""
        return self._submit(CONTROLLER_COMMANDS.encode(command), lambda outcome: self._outcomes((outcome,)))

    def change(self, command: AdminCommand) -> Deferred[Any]:
        """Handle CTL_CHANGE. The leader adds the request's time to the command."""
        return ensureDeferred(self._change(msgspec.structs.replace(command, at=self._wall())))

    async def _change(self, command: AdminCommand) -> Any:
        replica = self._replica()
        if replica is not None and replica.is_leader and not self._own_cluster():
            return Busy(self._node, NOT_READY_SECONDS)  # the leader is about to create the cluster
        refused = None if replica is None or not replica.is_leader else await self._find_harm(replica, command)
        return refused or await self._submit(CONTROLLER_COMMANDS.encode(command), unchanged)

    async def _find_harm(self, replica: IRequestReplica, command: AdminCommand) -> ErrorAnswer | Busy | None:
        """Return an error if a change would harm a group, Busy if that is not known yet, or None if it is safe."""
        not_yet, reports = Busy(self._node, WAIT_SECONDS, leads=True), self._reports
        reports.lead(replica.soft_state.term)
        if command.claimant:
            runs = reports.is_running(command.disclaimed)
            return not_yet if runs is None else ErrorAnswer(self._node, "BadRequest", MAJORITY_RUNS) if runs else None
        if isinstance(command.change, Abandon):
            abandoned = replica.query(QueryConfiguration(max(0, command.change.joined), command.change.gid))
            runs = bool(abandoned.claimed_by) and reports.is_running(abandoned.claimed_by)
            return not_yet if runs is None else ErrorAnswer(self._node, "BadRequest", NOT_LOST) if runs else None
        newest = QueryConfiguration(-1)
        known: Configuration = replica.query(newest).configuration
        if not isinstance(command.change, Join | Leave | Move | Exchange) or not known.num:
            return None
        if not reports.are_complete(known.groups.keys()):
            return not_yet
        gid, applied = max(sorted(reports.applied.items()), key=lambda report: report[1], default=(0, 0))
        if applied <= known.num:
            return self._refuse_overflow(known, command.change)
        # This controller may not have applied its whole log yet.
        present = await self._read(newest, unchanged)
        if not isinstance(present, ConfigurationAnswer) or applied <= present.configuration.num:
            return None
        return ErrorAnswer(self._node, "BadRequest", lost_configurations_text(gid, applied))

    def _refuse_overflow(self, newest: Configuration, change: ConfigurationChange) -> ErrorAnswer | None:
        """Return an error if a group's shards would not fit in its memory after a change."""
        after = apply_change(newest, change)
        found = (
            "" if isinstance(after, ErrorOutcome) else find_overflow(newest.shards, after.shards, self._reports.rooms())
        )
        return ErrorAnswer(self._node, "BadRequest", f"{found}: {OVERFLOW_ADVICE}") if found else None

    def claim(self, command: Claim) -> Deferred[Any]:
        """Handle CTL_CLAIM."""
        return self._submit(CONTROLLER_COMMANDS.encode(command), unchanged)

    def end_epoch(self, request: EndEpoch) -> Deferred[Any]:
        """Handle CTL_END_EPOCH."""
        return self.read(request) if request.is_query else self._submit(CONTROLLER_COMMANDS.encode(request), unchanged)

    def query(self, query: QueryConfiguration) -> Deferred[Any]:
        """Handle CTL_QUERY. The read is linearizable, so it reflects every completed change."""
        if query.users is not None:
            return self._reject("users are no part of a configuration")
        return self._read(query, self._with_leaders if query.num == -1 and not query.gid else self._with_controllers)

    def _with_leaders(self, answer: ConfigurationAnswer | ErrorOutcome) -> Any:
        if isinstance(answer, ConfigurationAnswer):
            answer = msgspec.structs.replace(answer, leaders=self._reports.leaders(answer.configuration))
        return self._with_controllers(answer)

    def read(self, query: QueryUsers | QueryAudit | EndEpoch) -> Deferred[Any]:
        """Handle CTL_USERS, whose answer contains no passwords, and CTL_AUDIT."""
        return self._read(query, unchanged)

    def _when_changed(self, ask: Handler, body: bytes) -> Deferred[bytes]:
        """Handle CTL_NEXT, which is a long-poll version of CTL_QUERY.

        The request is answered when the requested configuration exists, when the users or the controllers have changed,
        or when the group should report its voters or feature level. It waits for a limited time. A
        controller that knows no leader answers immediately, because another controller may have the answer.
        """
        try:
            query = CONFIGURATION_QUERIES.decode(body)
        except Malformed:
            return ask(body)

        def is_ready() -> bool:
            replica = self._replica()
            if replica is None or replica.soft_state.leader == NOBODY:
                return True
            newest: ConfigurationAnswer = replica.query(msgspec.structs.replace(query, num=-1))
            has_changed = query.controllers is not None and replica.members.told_num > query.controllers
            is_newer = newest.configuration.num >= query.num or newest.users is not None
            needs_report = newest.lacks_voters or newest.lacks_level
            return is_newer or has_changed or needs_report or is_other_cluster(newest.cluster, query.cluster)

        nobody = self._handler(CTL_NEXT, lambda _: self._answer(NotLeading(self._node, NOBODY)))
        waited = self._long_polls.wait_until(is_ready, self._settings.configuration_poll_seconds)
        return waited.addCallback(lambda goes_on: ask(body) if goes_on else nobody(body))

    def _query_with_users(self, query: QueryConfiguration) -> Deferred[Any]:
        """Answer with a configuration and the user table. Only servers may ask for both."""
        return self._read(query, lambda answer: self._answer_group(query, answer))

    def _answer_group(self, query: QueryConfiguration, answer: ConfigurationAnswer | ErrorOutcome) -> Any:
        replica = self._replica()
        if replica is not None and isinstance(answer, ConfigurationAnswer):
            if answer.lacks_arrival:
                arrival = CONTROLLER_COMMANDS.encode(Arrive(query.gid, query.num, query.level))
                return self._submit(arrival, lambda _: self._query_with_users(query))
            self._reports.lead(replica.soft_state.term)
            self._reports.add(query, answer)
        return self._with_controllers(answer)

    def _with_controllers(self, answer: ConfigurationAnswer | ErrorOutcome) -> Any:
        """Add the current controllers' endpoints to an answer, if the controllers have ever changed."""
        replica = self._replica()
        if not isinstance(answer, ConfigurationAnswer):
            return answer
        if replica is None or not answer.cluster:
            return Busy(self._node, NOT_READY_SECONDS)
        members = replica.members
        # A server that was recovered may not know its own endpoint.
        endpoints = tuple([voter.endpoint for voter in members.voters if voter.endpoint and members.num])
        return msgspec.structs.replace(answer, controllers=endpoints, controllers_num=members.told_num)

    def _own_cluster(self) -> str:
        replica = self._replica()
        applied: str = "" if replica is None else replica.query(QueryConfiguration(0)).cluster
        return applied or self._cluster()


def _cancel_other(result: Any, other: Deferred[Any]) -> Any:
    other.cancel()
    return result
