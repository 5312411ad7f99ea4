"""Advances a group's clock while the group has sessions or expiring keys (state_machine/keys/expiry).

The leader logs the clock's new value, which is the previous value plus the time that this member has measured since
that value was logged. A new leader therefore also counts the time before its election, and the clock never runs ahead
of real time. The clock counts whole milliseconds, and the remainder carries over to the next entry, so that it does not
drift.

If many keys expire at once, each entry advances only some of the shards, in rotation. The remaining shards catch up in
later entries.
"""

from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.scheduling.tasks import Periodic
from twisted_kv.consensus.types import NotLeader
from twisted_kv.errors import Overloaded
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten
from twisted_kv.replica.log.proposals import Hold
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.state_machine.commands import GROUP_COMMANDS, AdvanceClock
from twisted_kv.state_machine.group.extents import in_pieces
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.settings import MACHINE_SETTINGS, MachineSettings

CHECK_SECONDS: Final = 0.5
SHARE_LOGGED: Final = 8
"""The clock advances at the next deadline, and before that whenever 1/SHARE_LOGGED of the remaining time has passed.

The interval is kept between LOGGED_MS_MIN and LOGGED_MS_MAX, because unlogged time is lost if all members restart. If
any keys expire, a new leader starts at LOGGED_MS_MIN and doubles it, so that they expire even if the group never runs
for long.
"""
LOGGED_MS_MIN: Final = 1000
LOGGED_MS_MAX: Final = 60_000


class ExpiryClock(Periodic):
    """Periodically checks whether the group's clock must advance, and logs the advance while its replica leads."""

    def __init__(
        self, replica: Replica, machine: GroupMachine, clock: IReactorTime, settings: MachineSettings = MACHINE_SETTINGS
    ) -> None:
        super().__init__(clock, CHECK_SECONDS, self.check)
        self._settings = settings
        self._replica = replica
        self._machine = machine
        self._clock = clock
        self._time = machine.clock
        self._reached = clock.seconds()
        self._is_logging = False
        self._interval = LOGGED_MS_MIN
        # The first shard of the next entry, outside a hold (False) and during one (True). With a single position,
        # entries during holds would repeatedly move it past the shards that they skip.
        self._next_shard = {False: 0, True: 0}

    def check(self) -> None:
        """Log an advance of the clock if one is due.

        This is also called when a long-running command releases its shards, because the clock skips reserved shards.
        """
        self._follow_machine()
        if not self._replica.is_leader:
            self._interval = LOGGED_MS_MIN
            return
        deadline = None if self._is_logging else self._machine.next_clock_time()
        if deadline is None:
            return
        now = self._now()
        interval = min(LOGGED_MS_MAX, max(LOGGED_MS_MIN, (deadline - self._time) // SHARE_LOGGED))
        is_due = now >= min(deadline, self._time + interval)
        if is_due or (now >= self._time + self._interval and self._machine.next_deadline() is not None):
            self._log(now)

    def catch_up(self) -> Deferred[None]:
        """Log the time that has passed, so that the times to live in a backup are current. Fires even if that fails."""
        self._follow_machine()
        if self._is_logging or self._now() < self._time + LOGGED_MS_MIN or self._machine.next_deadline() is None:
            return succeed(None)
        return self._log(self._now())

    def _follow_machine(self) -> None:
        if self._machine.clock != self._time:
            self._time, self._reached = self._machine.clock, self._clock.seconds()

    def _now(self) -> int:
        return self._time + int(1000 * (self._clock.seconds() - self._reached))

    def _next_piece(self, now: int) -> tuple[list[int], bool]:
        """Return the shards that the next clock entry advances, and whether another entry can follow immediately.

        While a long-running command has reserved shards, any shard with so many expired keys that it would need its own
        reservation is skipped.
        """
        machine, is_held = self._machine, bool(self._machine.held)
        first, count_due = self._next_shard[is_held], partial(machine.count_due, now=now)
        shards = sorted(machine.serving - machine.held, key=lambda shard: (shard < first, shard))
        wanted = (shard for shard in shards if not (is_held and self._settings.is_long(count_due(shard))))
        pieces = in_pieces(wanted, count_due, self._settings.piece_keys)
        if piece := next(pieces, []):
            self._next_shard[is_held] = piece[-1] + 1
        return piece, bool(next(pieces, None))

    def _log(self, now: int) -> Deferred[None]:
        machine, reached = self._machine, self._reached + (now - self._time) / 1000
        piece, has_more = self._next_piece(now)
        # The command must not wait for a hold, or the TTLs of puts that overtook it would start too early.
        if machine.held and not piece:
            return succeed(None)
        must_hold = len(piece) == 1 and self._settings.is_long(machine.count_due(piece[0], now))
        command = AdvanceClock(self._time, now, tuple(piece) if has_more or must_hold or machine.held else ())
        try:
            logged = self._replica.submit(
                GROUP_COMMANDS.encode(command), hold=Hold(frozenset(piece)) if must_hold else None
            )
        except NotLeader, Overloaded:
            return succeed(None)
        self._is_logging = True
        self._interval = min(2 * self._interval, LOGGED_MS_MAX)
        return logged.addCallbacks(self._advanced, self._failed, callbackArgs=(now, reached, has_more))

    def _advanced(self, _: object, now: int, reached: float, has_more: bool) -> None:
        self._is_logging = False
        if self._machine.clock == now:
            self._time, self._reached = now, reached
            deadline = None if self._machine.held else self._machine.next_clock_time()
            if has_more or (deadline is not None and 0 < deadline <= now):
                # Only some of the keys that are due were deleted.
                self._log(self._now())

    def _failed(self, failure: Any) -> None:
        self._is_logging = False
        failure.trap(LeadershipLost, Overwritten)
