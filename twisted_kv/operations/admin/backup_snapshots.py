"""Takes snapshots of all groups, such that each transaction is either in all of them or in none.

To achieve this, the leaders stop granting new locks and copying shards (replica/handlers/backup_pauses). This pause
lasts until all snapshots exist, or until a group stops answering.
"""

from collections.abc import Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final, NamedTuple

from twisted.internet.defer import CancelledError, ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.common.codec import Malformed
from twisted_kv.common.scheduling.waiting import wait_for_all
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
    RELAY,
    RELAYS,
    Busy,
    Cut,
    CutRequest,
    NotLeading,
    PauseRequest,
    Relay,
)

REQUEST_SECONDS: Final = 5.0
SNAPSHOT_SECONDS: Final = 60.0
"""The maximum snapshot timeout.

The timeout grows after each one that was too short, since the group may first have to checkpoint all its data.
"""
PROBE_SECONDS: Final = 0.4
"""The interval at which each group is probed while groups are paused."""
SILENT_SECONDS: Final = 1.0
"""The timeout of a probe. It doubles with each attempt, up to REQUEST_SECONDS, for the sake of slow links."""
RETRY_SECONDS: Final = 0.2
ATTEMPTS_MIN: Final = 3
"""This many attempts are needed to reach SNAPSHOT_SECONDS."""


class GroupUnreadable(Exception):
    """A group could not be read this time; the text says why."""


class _Relaying(str):
    """Marks an endpoint as that of a follower that must relay requests to its leader (replica/handlers/relay)."""


class GroupSnapshots:
    """Takes the snapshots of one backup.

    Args:
        seconds: how long to look for a leader, and to retry.

    Attributes:
        failures: the groups without a snapshot after the last ``take``, and the reasons.
    """

    def __init__(
        self,
        network: INetwork,
        clock: Any,
        random: Random,
        cluster: str,
        seconds: float,
        snapshot_seconds_max: float = SNAPSHOT_SECONDS,
    ) -> None:
        self._snapshot_seconds_max = snapshot_seconds_max
        self._network = network
        self._clock = clock
        self._random = random
        self._cluster = cluster
        self._seconds = seconds
        self._snapshot_seconds = REQUEST_SECONDS
        self.failures: dict[GroupEntry, str] = {}

    async def take(self, members: Sequence[GroupEntry]) -> dict[GroupEntry, tuple[str, Cut]]:
        """Take a snapshot of each group. Return, by group, the leader's endpoint and the snapshot's description.

        Groups without a leader are omitted, since they may have no data. If the remaining groups cannot all be paused
        at the same time, the result is empty.
        """
        self.failures = {}
        deadline, attempts = self._clock.seconds() + self._seconds, 0
        while True:
            # Pause in the order in which transactions lock groups, so that running transactions can finish.
            members = sorted([member for member in members if member not in self.failures], key=lambda each: each.gid)
            found = await wait_for_all([ensureDeferred(self._find_leader(member)) for member in members])
            groups, silent = [group for group in found if group is not None], list[_Interrupted]()
            watching = ensureDeferred(self._watch(groups, min(2**attempts * SILENT_SECONDS, REQUEST_SECONDS), silent))
            try:
                return await self._take_together(groups, silent)
            except _Interrupted as interrupted:
                attempts += 1
                if attempts >= ATTEMPTS_MIN and self._clock.seconds() >= deadline:
                    self.failures[interrupted.member] = str(interrupted)
                    return {}
            finally:
                watching.addErrback(lambda failure: failure.trap(CancelledError, KVError, _Interrupted)).cancel()
            await deferLater(self._clock, RETRY_SECONDS)

    async def _find_leader(self, member: GroupEntry) -> _PausedGroup | None:
        """Find a group's leader, or return None after the timeout.

        If no server answers as the leader, fall back to a follower that can relay requests.
        """
        deadline = self._clock.seconds() + self._seconds
        # Each has its own number: a group that has left and joined again is listed twice.
        number = 1 + self._random.getrandbits(62)
        while True:
            failures = []
            for endpoint in member.endpoints:
                group = _PausedGroup(member, number, endpoint)
                try:
                    await self._pause(group, ends=True)
                    return group
                except _Interrupted as failed:
                    failures.append(str(failed))
            for endpoint in member.endpoints:
                group = _PausedGroup(member, number, _Relaying(endpoint))
                with suppress(_Interrupted):
                    await self._pause(group, ends=True)
                    return group
            if self._clock.seconds() >= deadline:
                self.failures[member] = ", ".join(failures)
                return None
            await deferLater(self._clock, RETRY_SECONDS)

    async def _take_together(
        self, groups: Sequence[_PausedGroup], silent: Sequence[_Interrupted]
    ) -> dict[GroupEntry, tuple[str, Cut]]:
        before = []
        try:
            for group in groups:
                if silent:
                    raise silent[0]
                before.append(await self._pause(group, ends=False))
                if before[-1] is False:
                    raise _Interrupted(group.member, "a transaction keeps keys locked; see twisted-kv status")
            cuts = await wait_for_all([ensureDeferred(self._cut(group)) for group in groups])
        except _Interrupted:
            with suppress(_Interrupted):
                await self._end_pauses(groups[: len(before) + 1])
            raise
        for group, first, last in zip(groups, before, await self._end_pauses(groups), strict=True):
            if first != last:
                raise _Interrupted(group.member, "the snapshots took too long, or a shard arrived meanwhile")
        return {group.member: (group.endpoint, cut) for group, cut in zip(groups, cuts, strict=True)}

    async def _watch(self, groups: Sequence[_PausedGroup], seconds: float, silent: list[_Interrupted]) -> None:
        """Probe the paused groups periodically. If one fails, add the failure to ``silent`` and end all pauses.

        Otherwise, transactions in the other groups would wait until a request to the failed group times out. A probe
        asks to end pause number 0, which never exists, so it has no effect. Snapshots that are in progress remain valid
        as long as no group has taken a lock or received a shard in the meantime.
        """
        try:
            while True:
                await deferLater(self._clock, PROBE_SECONDS)
                probes = [self._pause(group._replace(number=0), True, seconds) for group in groups]
                await wait_for_all([*map(ensureDeferred, probes)])
        except _Interrupted as failed:
            silent.append(failed)
        await self._end_pauses(groups)

    async def _end_pauses(self, groups: Sequence[_PausedGroup]) -> Sequence[Any]:
        return await wait_for_all([ensureDeferred(self._pause(group, ends=True)) for group in groups])

    async def _pause(self, group: _PausedGroup, ends: bool, seconds: float = REQUEST_SECONDS) -> Any:
        """Start or end a group's pause. Return the response."""
        body = PAUSE_REQUESTS.encode(PauseRequest(group.member.gid, group.number, ends, self._cluster))
        try:
            return (await ask_server(self._network, group.endpoint, ADM_PAUSE, body, seconds, Done)).value
        except GroupUnreadable as failed:
            raise _Interrupted(group.member, str(failed)) from None

    async def _cut(self, group: _PausedGroup) -> Cut:
        """Take a group's snapshot."""
        body = CUT_REQUEST.encode(CutRequest(group.member.gid, self._cluster))
        began, seconds = self._clock.seconds(), min(self._snapshot_seconds, self._snapshot_seconds_max)
        try:
            return await ask_server(self._network, group.endpoint, ADM_CUT, body, seconds, Cut)
        except GroupUnreadable as failed:
            if self._clock.seconds() - began > seconds / 2:
                self._snapshot_seconds = 4 * seconds
            raise _Interrupted(group.member, str(failed)) from None


class _PausedGroup(NamedTuple):
    """A group that is paused during one attempt to take the snapshots.

    Attributes:
        number: the random ID of the group's pause.
        endpoint: the endpoint of the leader, or of a follower that relays requests to it.
    """

    member: GroupEntry
    number: int
    endpoint: str


class _Interrupted(Exception):
    """This attempt's snapshots are inconsistent because of one group."""

    def __init__(self, member: GroupEntry, reason: str) -> None:
        super().__init__(reason)
        self.member = member


async def ask_server[T](network: INetwork, endpoint: str, verb: str, body: bytes, seconds: float, kind: type[T]) -> T:
    """Send a request to one server, and return its answer.

    Raises:
        GroupUnreadable: there is no answer of this kind.
        NotAuthorized: the caller is no administrator.
    """
    if isinstance(endpoint, _Relaying):
        endpoint, verb, body = str(endpoint), RELAY, RELAYS.encode(Relay(verb, body, seconds))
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
