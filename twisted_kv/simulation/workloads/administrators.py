"""Administrators who change the configuration, and a ``ControllerClerk`` whose results are checked."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final, Protocol

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from twisted_kv.client.routing.controller_list import ControllersClient
from twisted_kv.errors import KVError
from twisted_kv.simulation.checkers.checkers import ChangeId
from twisted_kv.simulation.checkers.configurations import ConfigurationChecker
from twisted_kv.simulation.cluster.authenticated_clients import ANONYMOUS, ClientIdentity
from twisted_kv.simulation.cluster.cluster import Cluster
from twisted_kv.simulation.workloads.actor import Actor
from twisted_kv.simulation.world.world import between, one_of
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.transport.protocol import ADMINISTER, CTL_CHANGE

FAVOURITE_SHARE: Final = 0.6
FAVOURITE_PAUSE_FACTOR: Final = 0.3
"""For an ``Administrator`` with favorite shards: the share of its changes that move one, and its pause factor."""
OLD_QUERY_SHARE: Final = 0.3
"""The share of changes before which an ``Administrator`` also queries an old configuration."""


class CheckedControllerClerk:
    """A ControllerClerk wrapper that checks the results of one administrator, who makes one change at a time.

    The results are checked against the history of configurations (``ConfigurationChecker``), by the session and
    sequence of every change that was sent.

    Args:
        name: the name of the administrator's host.
        identity: the administrator's identity, which determines its permissions.
    """

    def __init__(self, cluster: Cluster, name: str, identity: ClientIdentity = ANONYMOUS) -> None:
        self._name = name
        self._checker: ConfigurationChecker = cluster.checker.configurations
        self._clerk = cluster.controller_clerk(name, identity)
        # The ids of a change are visible only in the requests that the ControllerClerk sends.
        self._leader = RecordingLeaderClient(self._clerk.leader_client)
        self._clerk.leader_client = self._leader  # type: ignore[assignment]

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

    def set_rate(self, name: str, rate: int, *, timeout: float) -> Deferred[Configuration]:
        return self._check_change(lambda: self._clerk.edit_user(name, rate=rate, timeout=timeout))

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

    def __init__(self, seeker: ControllersClient) -> None:
        self._leader = seeker
        self.close = seeker.close
        self.find_cluster = seeker.find_cluster
        self.sleep = seeker.sleep
        self.sent_ids: dict[ChangeId, None] = {}

    async def call(self, verb: str, body: bytes, deadline: float, is_write: bool) -> tuple[Any, bool]:
        if verb == CTL_CHANGE:
            change = ADMINISTER.decode(body)
            self.sent_ids[change.session, change.sequence] = None
        return await self._leader.call(verb, body, deadline, is_write)


class IControllerClerk(Protocol):
    """The calls of a ControllerClerk that an ``Administrator`` uses."""

    def join(self, groups: Mapping[int, Sequence[str]], *, timeout: float) -> Deferred[Any]: ...
    def leave(self, gids: Iterable[int], *, timeout: float) -> Deferred[Any]: ...
    def move(self, shard: int, gid: int, *, timeout: float) -> Deferred[Any]: ...
    def query(self, num: int = -1, *, timeout: float) -> Deferred[Any]: ...


class Administrator(Actor):
    """Adds and removes groups and moves shards, one change at a time. Sometimes it removes all groups.

    Args:
        groups: gid → endpoints of every group, joined or not.
        shards: number of shards.
        favourites: shards that it moves often; may be empty.

    Attributes:
        lost_gid: a group that is about to be abandoned, or None. The other groups then never all leave.
    """

    def __init__(
        self,
        clerk: IControllerClerk,
        groups: Mapping[int, Sequence[str]],
        shards: int,
        clock: IReactorTime,
        random: Random,
        pause_seconds: tuple[float, float],
        timeout: float = 10.0,
        favourites: Sequence[int] = (),
    ) -> None:
        super().__init__(clock, random)
        self._clerk = clerk
        self._groups = groups
        self._shards = shards
        self._pause_seconds = pause_seconds
        self._timeout = timeout
        self._favourites = favourites
        self._pause_factor = FAVOURITE_PAUSE_FACTOR if favourites else 1.0
        self.changes = 0
        self.lost_gid: int | None = None

    async def _act(self) -> None:
        await deferLater(self._clock, between(self._random, *self._pause_seconds) * self._pause_factor)
        # After an error, the next change begins with a query, which shows whether this one was made.
        with suppress(KVError):
            await self._change()
            self.changes += 1

    async def _change(self) -> None:
        newest = await self._clerk.query(-1, timeout=self._timeout)
        if self._random.random() < OLD_QUERY_SHARE:
            old_num = one_of(self._random, (0, int(self._random.random() * (newest.num + 1))))
            await self._clerk.query(old_num, timeout=self._timeout)
        joined = sorted(newest.groups)
        others = [gid for gid in sorted(self._groups) if gid not in joined]
        if len(joined) > 1 and self._favourites and self._random.random() < FAVOURITE_SHARE:
            shard = one_of(self._random, self._favourites)
            targets = [gid for gid in joined if gid != newest.shards[shard]]
            await self._clerk.move(shard, one_of(self._random, targets), timeout=self._timeout)
            return
        drawn = self._random.random()
        if others and (not joined or drawn < 0.4):
            chosen = [gid for gid in others if self._random.random() < 0.5] or [one_of(self._random, others)]
            await self._clerk.join({gid: self._groups[gid] for gid in chosen}, timeout=self._timeout)
        elif drawn < 0.75:
            leaving = [gid for gid in joined if self._random.random() < 0.4] or [one_of(self._random, joined)]
            if self.lost_gid is not None and {*joined} <= {*leaving, self.lost_gid}:
                return
            await self._clerk.leave(leaving, timeout=self._timeout)
        else:
            shard = one_of(self._random, range(self._shards))
            await self._clerk.move(shard, one_of(self._random, joined), timeout=self._timeout)
