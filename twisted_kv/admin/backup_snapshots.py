"""Has the leaders of all groups take snapshots that contain each transaction completely or not at all.

The leaders pause new locks and the copying of shards until all snapshots exist (replica/handlers/backup_pauses).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final, TypeVar

from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.admin.waiting import wait_for_all
from twisted_kv.codec import Malformed
from twisted_kv.constants import UNKNOWN_NAME
from twisted_kv.errors import KVError, NotAuthorized
from twisted_kv.interfaces import CallNotAuthorized, INetwork, LostAnswer, NotSent
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.configuration import GroupEntry
from twisted_kv.transport.protocol import (
    ADM_CUT,
    ADM_PAUSE,
    ANSWERS,
    CUT_REQUEST,
    PAUSE_REQUESTS,
    Busy,
    Cut,
    CutRequest,
    NotLeading,
    PauseRequest,
)

T = TypeVar("T")

SNAPSHOT_SECONDS = 60.0
"""Timeout of a snapshot: the group may first have to write a checkpoint of all its data. Simulations shorten it."""
PAUSE_REQUEST_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.2
ATTEMPTS_MIN: Final = 3
"""The first checkpoint can take longer than a pause lasts; the next ones have little to write."""


class GroupUnreadable(Exception):
    """A group could not be read this time; the text says why."""


class GroupSnapshots:
    """Takes the snapshots of one backup.

    Args:
        seconds: how long to look for a leader, and to repeat attempts.

    Attributes:
        failures: the groups without a snapshot after the last ``take``, and the reasons.
    """

    def __init__(self, network: INetwork, clock: Any, random: Random, cluster: str, seconds: float) -> None:
        self._network = network
        self._clock = clock
        self._random = random
        self._cluster = cluster
        self._seconds = seconds
        self.failures: dict[GroupEntry, str] = {}

    async def take(self, members: Sequence[GroupEntry]) -> dict[GroupEntry, tuple[str, Cut]]:
        """Return the endpoint of each group's leader, and the snapshot that it has taken.

        Groups without a leader are left out: they may have no data. If the others cannot be paused together, all are.
        """
        self.failures = {}
        deadline, attempts = self._clock.seconds() + self._seconds, 0
        while True:
            members = [member for member in members if member not in self.failures]
            leaders = await self._of_each(members, self._find_leader)
            try:
                return await self._take_together(leaders)
            except _Interrupted as interrupted:
                attempts += 1
                if attempts >= ATTEMPTS_MIN and self._clock.seconds() >= deadline:
                    self.failures[interrupted.member] = interrupted.reason
                    return {}
            await deferLater(self._clock, RETRY_SECONDS)

    async def _of_each(
        self, members: Sequence[GroupEntry], ask: Callable[[GroupEntry], Awaitable[T]]
    ) -> dict[GroupEntry, T]:
        """Ask all groups at once; return the results of those that have not failed."""
        results: dict[GroupEntry, T] = {}

        async def ask_one(member: GroupEntry) -> None:
            try:
                results[member] = await ask(member)
            except GroupUnreadable as failed:
                self.failures[member] = str(failed)

        await wait_for_all([ensureDeferred(ask_one(member)) for member in members])
        return results

    async def _find_leader(self, member: GroupEntry) -> str | None:
        """Return the endpoint of the leader; None if a server is too old for pauses, and so the group for locks."""
        body = PAUSE_REQUESTS.encode(PauseRequest(member.gid, 0, True, self._cluster))
        try:
            return (await self._ask_leader(member, ADM_PAUSE, body, PAUSE_REQUEST_SECONDS, Done))[0]
        except _UnknownRequest:
            return None

    async def _take_together(self, leaders: Mapping[GroupEntry, str | None]) -> dict[GroupEntry, tuple[str, Cut]]:
        paused: dict[GroupEntry, tuple[str, int]] = {}
        try:
            # In the order in which transactions lock the groups, so that those that have begun can end.
            for member, endpoint in sorted(leaders.items(), key=lambda leader: leader[0].gid):
                if endpoint is not None:
                    # Each has its own number: a group that has left and joined again is listed twice.
                    paused[member] = (endpoint, 1 + self._random.getrandbits(62))
                    if not await self._pause(member, *paused[member], ends=False):
                        raise _Interrupted(member, "a transaction keeps keys locked; see twisted-kv status")
            cuts = await wait_for_all([ensureDeferred(self._cut(*leader)) for leader in leaders.items()])
        except _Interrupted:
            with suppress(_Interrupted):
                await self._end_pauses(paused)
            raise
        await self._end_pauses(paused)
        return dict(zip(leaders, cuts, strict=True))

    async def _end_pauses(self, paused: Mapping[GroupEntry, tuple[str, int]]) -> None:
        ends = [ensureDeferred(self._pause(member, *pause, ends=True)) for member, pause in paused.items()]
        for member, has_lasted in zip(paused, await wait_for_all(ends), strict=True):
            if not has_lasted:
                raise _Interrupted(member, "the snapshots took too long, or a shard arrived meanwhile")

    async def _pause(self, member: GroupEntry, endpoint: str, number: int, ends: bool) -> bool:
        body = PAUSE_REQUESTS.encode(PauseRequest(member.gid, number, ends, self._cluster))
        return bool((await self._ask_again(member, endpoint, ADM_PAUSE, body, PAUSE_REQUEST_SECONDS, Done)).value)

    async def _cut(self, member: GroupEntry, endpoint: str | None) -> tuple[str, Cut]:
        body = CUT_REQUEST.encode(CutRequest(member.gid, self._cluster))
        if endpoint is not None:
            return endpoint, await self._ask_again(member, endpoint, ADM_CUT, body, SNAPSHOT_SECONDS, Cut)
        try:
            return await self._ask_leader(member, ADM_CUT, body, SNAPSHOT_SECONDS, Cut)
        except GroupUnreadable as failed:
            raise _Interrupted(member, str(failed)) from None

    async def _ask_again(
        self, member: GroupEntry, endpoint: str, verb: str, body: bytes, seconds: float, kind: type[T]
    ) -> T:
        """Ask the server that was found as the leader."""
        try:
            return await ask_server(self._network, endpoint, verb, body, seconds, kind)
        except GroupUnreadable as failed:
            raise _Interrupted(member, str(failed)) from None

    async def _ask_leader(
        self, member: GroupEntry, verb: str, body: bytes, seconds: float, kind: type[T]
    ) -> tuple[str, T]:
        """Ask the servers of a group until one has an answer of this kind; return its endpoint, and that."""
        deadline = self._clock.seconds() + self._seconds
        while True:
            failures = []
            for endpoint in member.endpoints:
                try:
                    return endpoint, await ask_server(self._network, endpoint, verb, body, seconds, kind)
                except GroupUnreadable as failed:
                    if verb == ADM_PAUSE and UNKNOWN_NAME in str(failed):
                        raise _UnknownRequest from None
                    failures.append(str(failed))
            if self._clock.seconds() >= deadline:
                raise GroupUnreadable(", ".join(failures))
            await deferLater(self._clock, RETRY_SECONDS)


class _Interrupted(Exception):
    """The snapshots of this attempt do not fit together, because of one group."""

    def __init__(self, member: GroupEntry, reason: str) -> None:
        super().__init__(reason)
        self.member = member
        self.reason = reason


class _UnknownRequest(Exception):
    """The server runs a version that does not know the request."""


async def ask_server(network: INetwork, endpoint: str, verb: str, body: bytes, seconds: float, kind: type[T]) -> T:
    """Send a request to one server, and return its answer.

    Raises:
        GroupUnreadable: there is no answer of this kind.
        NotAuthorized: the caller is no administrator.
    """
    try:
        answer = ANSWERS.decode(await network.call(endpoint, verb, body, seconds))
    except CallNotAuthorized as error:
        raise NotAuthorized(str(error)) from None
    except (NotSent, LostAnswer, Malformed, KVError) as error:
        raise GroupUnreadable(str(error) or f"{endpoint} did not answer") from None
    if isinstance(answer, kind):
        return answer
    reasons: dict[type, str] = {NotLeading: "does not lead", Busy: "is busy"}
    reason = getattr(answer, "text", "") or reasons.get(type(answer), "sent an invalid answer")
    raise GroupUnreadable(f"{endpoint} {reason}")
