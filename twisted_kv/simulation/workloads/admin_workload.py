"""A ``ControllerClerk`` whose results are checked against the history of configurations (``ConfigurationChecker``).

It records the session and sequence of every change that the ``ControllerClerk`` sends, and changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.errors import KVError
from twisted_kv.simulation.checkers.checkers import ChangeId
from twisted_kv.simulation.checkers.configurations import ConfigurationChecker
from twisted_kv.simulation.cluster.authenticated_clients import ANONYMOUS, ClientIdentity
from twisted_kv.simulation.cluster.cluster import Cluster
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.transport.protocol import ADMINISTER, CTL_CHANGE


class CheckedControllerClerk:
    """The calls of one administrator, who makes one change at a time.

    Args:
        name: of the administrator's host.
        identity: of the administrator, which decides about permissions.
    """

    def __init__(self, cluster: Cluster, name: str, identity: ClientIdentity = ANONYMOUS) -> None:
        self._name = name
        self._checker: ConfigurationChecker = cluster.checker.configurations
        self._clerk = cluster.controller_clerk(name, identity)
        # The ids of a change are visible only in the requests that the ControllerClerk sends.
        self._leader = RecordingLeaderClient(self._clerk._controllers)
        self._clerk._controllers = self._leader  # type: ignore[assignment]

    def join(self, groups: Mapping[int, Sequence[str]], *, timeout: float) -> Deferred[Configuration]:
        return self._check_change(lambda: self._clerk.join(groups, timeout=timeout))

    def readdress(self, gid: int, endpoints: Sequence[str], *, timeout: float) -> Deferred[Configuration]:
        return self._check_change(lambda: self._clerk.readdress(gid, endpoints, timeout=timeout))

    def leave(self, gids: Iterable[int], *, timeout: float) -> Deferred[Configuration]:
        return self._check_change(lambda: self._clerk.leave(gids, timeout=timeout))

    def move(self, shard: int, gid: int, *, timeout: float) -> Deferred[Configuration]:
        return self._check_change(lambda: self._clerk.move(shard, gid, timeout=timeout))

    def set_user(
        self, name: str, reads: Iterable[str], writes: Iterable[str], admin: bool, *, timeout: float
    ) -> Deferred[Configuration]:
        return self._check_change(
            lambda: self._clerk.set_user(name, reads=reads, writes=writes, admin=admin, timeout=timeout)
        )

    def remove_user(self, name: str, *, timeout: float) -> Deferred[Configuration]:
        return self._check_change(lambda: self._clerk.remove_user(name, timeout=timeout))

    def query(self, num: int = -1, *, timeout: float) -> Deferred[Configuration]:
        newest_known = self._checker.newest_num_seen

        def on_result(configuration: Configuration) -> Configuration:
            if num == -1:
                self._checker.on_newest_received(newest_known, configuration, self._name)
            else:
                self._checker.on_numbered_received(num, newest_known, configuration, self._name)
            return configuration

        return self._clerk.query(num, timeout=timeout).addCallback(on_result)

    def _check_change(self, change: Callable[[], Deferred[Configuration]]) -> Deferred[Configuration]:
        self._leader.sent_ids.clear()

        def done(configuration: Configuration) -> Configuration:
            self._checker.on_change_done(tuple(self._leader.sent_ids), configuration, self._name)
            return configuration

        def failed(failure: Failure) -> Failure:
            if isinstance(failure.value, KVError) and failure.value.definite:
                self._checker.on_change_refused(tuple(self._leader.sent_ids), self._name)
            return failure

        return change().addCallbacks(done, failed)


class RecordingLeaderClient:
    """A ``LeaderClient`` that records the ids of the changes it sends.

    Attributes:
        sent_ids: (session, sequence) in the order of the first attempts.
    """

    def __init__(self, seeker: LeaderClient) -> None:
        self._leader = seeker
        self.close = seeker.close
        self.find_cluster = seeker.find_cluster
        self.sent_ids: dict[ChangeId, None] = {}

    async def call(self, verb: str, body: bytes, deadline: float, is_write: bool) -> tuple[Any, bool]:
        if verb == CTL_CHANGE:
            change = ADMINISTER.decode(body)
            self.sent_ids[change.session, change.sequence] = None
        return await self._leader.call(verb, body, deadline, is_write)
