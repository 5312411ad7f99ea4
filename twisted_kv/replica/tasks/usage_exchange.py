"""Exchanges usage reports with other groups, without the controllers (replica/quota_ledger).

Each leader asks the first other group that responds, in the order of the gids. All groups therefore meet at one hub,
and the traffic is linear in their number. Unresponsive groups before it are asked too, to notice their return.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from twisted_kv.common.scheduling.tasks import RunningTasks
from twisted_kv.interfaces import LeaderCall
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.quota_ledger import QuotaLedger
from twisted_kv.replica.tasks.reconciler import REPEATED_ERRORS
from twisted_kv.state_machine.configuration import GroupEntry
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.transport.protocol import SHARD_USAGE, USAGE_REQUESTS, UsageAnswer, UsageRequest

OVERDUE_SECONDS: Final = 0.25
"""If a group takes longer to respond, the next group is asked too."""
REQUEST_SECONDS: Final = 2.0
"""The timeout of a request, and the interval between requests to a group that fails them."""


@dataclass
class _Peer:
    """The state of the exchange with one group.

    Attributes:
        asked_at: when the last request was sent.
        is_waiting, has_failed: whether that request is in flight, and whether the last completed one failed.
        known: the ID of its ledger, and the position up to which its reports have arrived.
        sent: the position up to which it has this ledger's reports.
    """

    asked_at: float = 0.0
    is_waiting: bool = False
    has_failed: bool = False
    known: tuple[int, int] = (0, 0)
    sent: int = 0


class UsageExchange:
    """Sends a leader's usage reports, and merges the responses into its ledger.

    Args:
        ask: sends a request to the leader among the given endpoints.
        on_answered: called after each response.
    """

    def __init__(
        self,
        parts: MemberParts,
        machine: GroupMachine,
        ledger: QuotaLedger,
        ask: LeaderCall,
        on_answered: Callable[[], None],
    ) -> None:
        self._parts = parts
        self._machine = machine
        self._ledger = ledger
        self._ask = ask
        self._on_answered = on_answered
        self._peers: dict[int, _Peer] = {}
        self._requests = RunningTasks()

    def stop(self) -> None:
        """Cancel all requests."""
        self._requests.cancel()
        self._peers = {}

    def send(self) -> bool:
        """Ask the hub, unless it is being asked already. Return whether a response is expected soon."""
        now, members = self._parts.clock.seconds(), self._machine.configuration.members
        self._peers = {each.gid: self._peers.get(each.gid) or _Peer() for each in members}
        for member in members:
            if member.gid == self._parts.gid:
                continue
            peer = self._peers[member.gid]
            if not peer.is_waiting and (not peer.has_failed or now >= peer.asked_at + REQUEST_SECONDS):
                peer.asked_at, peer.is_waiting = now, True
                self._requests.start(self._exchange(member, peer))
            if not peer.has_failed and now < peer.asked_at + OVERDUE_SECONDS + self._parts.extra_seconds:
                return True
        return False

    async def _exchange(self, member: GroupEntry, peer: _Peer) -> None:
        ledger, seconds = self._ledger, REQUEST_SECONDS + self._parts.extra_seconds
        reports, position = ledger.news(peer.sent, peer.known[0])
        request = UsageRequest(member.gid, self._machine.cluster, ledger.id, peer.known, reports)
        try:
            answer = await self._ask(member.endpoints, SHARD_USAGE, USAGE_REQUESTS.encode(request), seconds)
        except REPEATED_ERRORS:
            answer = None
        peer.is_waiting, peer.has_failed = False, not isinstance(answer, UsageAnswer)
        if isinstance(answer, UsageAnswer):
            # Another ledger lacks what was sent to the previous one.
            peer.sent = position if peer.known[0] in (0, answer.ledger) else 0
            peer.known = (answer.ledger, answer.position)
            ledger.merge(answer.reports, answer.ledger)
            self._on_answered()
