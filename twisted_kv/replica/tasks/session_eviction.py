"""Evicts the sessions of clients that exited without closing them.

The leader evicts a session that has been idle for long enough by the group's clock (state_machine/group/group_state).
That rule does not apply to the stored sessions of earlier releases, which lack EXPIRING_NONCE. If sessions take up
much of the free memory, the leader also evicts the least recently used sessions of any client.

A client that is still running opens a new session. Only a write whose response it has not yet received fails, with
OutcomeUnknown.
"""

from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from twisted.python.failure import Failure

from twisted_kv.common.constants import EXPIRING_NONCE
from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.consensus.types import NotLeader
from twisted_kv.errors import Overloaded
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.state_machine.commands import GROUP_COMMANDS, EvictSessions
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.shards.memory_need import sessions_need

IDLE_CHECKS_MIN: Final = 2
"""A session used within this many checks is never evicted, because its client may be retrying a write."""
MARKS_MAX: Final = 60
CAPACITY_DIVISOR: Final = 32
"""Sessions may use half of the memory that other data leaves free, and at least the capacity divided by this."""


class SessionEviction(Periodic):
    """Periodically looks for unused sessions, and evicts them while its replica is the leader."""

    def __init__(
        self,
        parts: MemberParts,
        replica: Replica,
        machine: GroupMachine,
        waiting_sessions: Callable[[], set[tuple[int, int]]],
    ) -> None:
        self._waiting_sessions = waiting_sessions
        super().__init__(parts.clock, parts.settings.session_check_seconds, self._check)
        self._memory = parts.memory
        self._objects_max = parts.settings.evicted_objects
        self._replica = replica
        self._machine = machine
        # Each shard's session use count at each of the recent checks.
        self._marks: deque[dict[int, int]] = deque(maxlen=MARKS_MAX)
        self._is_logging = False

    def _check(self) -> None:
        if self._replica.is_leader:
            self._marks.append(self._machine.session_uses())
            self._evict()
        else:
            self._marks.clear()

    def _evict(self) -> None:
        if self._is_logging:
            return
        old = self._machine.session_ages.old
        sessions = self._unused_since(old, EXPIRING_NONCE)
        if not sessions and self._is_memory_short():
            sessions = next(filter(None, map(self._unused_since, [old, *[*self._marks][:-IDLE_CHECKS_MIN]])), ())
        if not sessions:
            return
        try:
            logged = self._replica.submit(GROUP_COMMANDS.encode(EvictSessions(sessions)))
        except NotLeader, Overloaded:
            return
        self._is_logging = True
        logged.addCallbacks(self._on_logged, self._on_failed)

    def _is_memory_short(self) -> bool:
        capacity = self._memory.group_bytes()
        if not capacity:
            return False
        need = sum([sessions_need(copy.unchecked) for copy in self._machine.served_copies])
        return need > max(capacity // CAPACITY_DIVISOR, capacity - self._machine.memory_need())

    def _unused_since(self, mark: Mapping[int, int], nonce_start: bytes = b"") -> tuple[tuple[int, int, int], ...]:
        """Return a batch of sessions to evict that have not been used since the use counters in ``mark``.

        A session with an open transaction is skipped, because it looks idle but is still needed.
        """
        found: list[tuple[int, int, int]] = []
        objects, in_batches = 0, self._waiting_sessions()
        for copy in self._machine.served_copies:
            unused = copy.unchecked.sessions.unused_since(mark.get(copy.shard, 0), nonce_start)
            if not unused:
                continue
            waiting = {number for _, number, _ in copy.unchecked.keys.coordinated.rows}
            for number, used, results in unused:
                if number not in waiting and (copy.shard, number) not in in_batches:
                    found.append((copy.shard, number, used))
                    objects += 1 + results
                    if objects >= self._objects_max:
                        return tuple(found)
        return tuple(found)

    def _on_logged(self, _: object) -> None:
        self._is_logging = False
        self._evict()

    def _on_failed(self, failure: Failure) -> None:
        self._is_logging = False
        failure.trap(LeadershipLost, Overwritten)
