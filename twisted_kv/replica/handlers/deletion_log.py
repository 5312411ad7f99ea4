"""Logs mass deletions and restores, so that an operator can choose a backup (docs/operate/backup.md).

The leader counts the deleted keys in the results of its clients' writes. The state machine cannot do this, because it
would log the deletions again after a restart, with the wrong time. A leader that crashes loses the lines that it has
not written yet.

One client call can become many operations, so their counts are summed by user and prefix until the deletions pause.
When the rate limit for log lines is reached, the largest sums are logged first, so that routine deletions cannot hide a
large one.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from math import ceil
from typing import Any, Final

from twisted.internet.defer import ensureDeferred
from twisted.logger import Logger

from twisted_kv.common.constants import REDIS_PAGE_MARK
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.deletion_counts import (
    MASS_KEYS,
    DeletedKeys,
    Deletion,
    deleted_by_bulk,
    deleted_by_transaction,
)
from twisted_kv.replica.log.work_queue import run_in_slices
from twisted_kv.state_machine.bulk_writes import BulkWrite
from twisted_kv.state_machine.commands import LOGGED_CHARACTERS_MAX, Done, Outcome, RestoreReport, Undecided, Write
from twisted_kv.state_machine.commit_commands import TransactionId
from twisted_kv.state_machine.key_prefixes import next_level
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.operations import DELETE
from twisted_kv.state_machine.transactions import Transaction

PAUSE_SECONDS: Final = 1.0
"""A pause this long ends a sum. Named keys must reach MASS_KEYS within about the same time."""
SUM_SECONDS_MAX: Final = 60.0
"""The longest that a sum grows before it is logged, and the longest that it then waits for the rate limit."""
DECISION_SECONDS_MAX: Final = 300.0
SUMS_MAX: Final = 200
REMEMBERED_MAX: Final = 2000
"""Retries of this many recent operations are recognized, and not counted again."""
BURST_LINES: Final = 30
LINE_SECONDS: Final = 10.0

_log: Final = Logger(__name__)

_SumName = tuple[str, bool, str | int]
"""Identifies a sum by its caller, whether it is for ranges, and its prefix, first key level or lease."""


@dataclass(slots=True)
class _Sum:
    keys: DeletedKeys
    requested_at: float
    created_at: float
    changed_at: float

    @property
    def is_mass(self) -> bool:
        return self.keys.is_range or self.keys.number >= MASS_KEYS


class _LineLimit:
    """Allows a burst of BURST_LINES, and then one every LINE_SECONDS."""

    def __init__(self, now: float) -> None:
        self._full_at = now

    def take(self, now: float) -> bool:
        if self._full_at - now > (BURST_LINES - 1) * LINE_SECONDS:
            return False
        self._full_at = max(self._full_at, now) + LINE_SECONDS
        return True


class DeletionLog:
    """Logs the mass deletions and restores that one group member has served."""

    def __init__(self, context: HandlerContext) -> None:
        self._settings = context.settings
        self._long_polls = context.long_polls
        self._clock = context.long_polls.clock
        self._member: dict[str, Any] = {"kind": "group", "gid": context.gid, "node": context.node}
        self._timer = Timer(self._clock)
        self._sums: dict[_SumName, _Sum] = {}
        self._counted: OrderedDict[TransactionId, None] = OrderedDict()
        self._suppressed = 0
        self._deletion_lines = _LineLimit(self._clock.seconds())
        self._restore_lines = _LineLimit(self._clock.seconds())
        context.long_polls.on_close(self._flush)

    def count(
        self,
        command: Write,
        decoded: Mapping[int, Deletion],
        outcomes: Iterable[Outcome],
        requested_at: float,
        shards: int,
        read_decision: Callable[[TransactionId, str], Outcome],
    ) -> None:
        """Count the deletions in a batch. ``decoded`` has the operations that may delete many keys, by their index."""
        caller = command.caller

        async def count_transaction(id_: TransactionId, transaction: Transaction, outcome: Outcome) -> None:
            if type(outcome) is Undecided:
                await self._long_polls.wait_until(
                    lambda: type(read_decision(id_, caller)) is not Undecided, DECISION_SECONDS_MAX
                )
                outcome = read_decision(id_, caller)
            if type(outcome) is Done and self._is_new(id_):
                for keys in await run_in_slices(
                    deleted_by_transaction(transaction, outcome.value), self._clock, self._settings.machine
                ):
                    self.add(caller, keys, requested_at)

        for index, (operation, outcome) in enumerate(zip(command.operations, outcomes, strict=False)):
            key, value = operation.key, decoded.get(index)
            if value is None and (operation.verb != DELETE or REDIS_PAGE_MARK in key):
                continue
            id_ = shard_of(key, shards), operation.session, operation.sequence
            if isinstance(value, Transaction):
                ensureDeferred(count_transaction(id_, value, outcome))
            elif type(outcome) is Done and outcome.value and self._is_new(id_):
                value = DeletedKeys(1, key, key) if value is None else value
                for keys in deleted_by_bulk(value, outcome.value) if isinstance(value, BulkWrite) else [value]:
                    self.add(caller, keys, requested_at)

    def _is_new(self, id_: TransactionId) -> bool:
        if id_ in self._counted:
            return False
        self._counted[id_] = None
        if len(self._counted) > REMEMBERED_MAX:
            self._counted.popitem(last=False)
        return True

    def add(self, caller: str, keys: DeletedKeys, requested_at: float) -> None:
        """Add deleted keys to the sum for their user and prefix.

        Each lease has a separate sum, so that routine lock releases do not add up to a mass deletion.
        """
        number, first, last, is_range, lease = keys
        level, now = first if is_range else next_level(first), self._clock.seconds()
        name = caller, is_range, lease or (level if last.startswith(level) else "")
        if (known := self._sums.get(name)) is not None:
            old, known.changed_at = known.keys, now
            known.keys = DeletedKeys(old.number + number, min(old.first, first), max(old.last, last), is_range, lease)
            return
        if len(self._sums) >= SUMS_MAX:
            for smaller in self._largest_first()[SUMS_MAX // 2 :]:
                self._suppressed += self._sums.pop(smaller).is_mass
        self._sums[name] = _Sum(keys, requested_at, now, now)
        if not self._timer.is_running:
            self._flush()

    def _largest_first(self) -> list[_SumName]:
        return sorted(self._sums, key=lambda name: -self._sums[name].keys.number)

    def _flush(self) -> None:
        """Log the sums that are complete, or all of them if the member is stopping."""
        now, is_stopping = self._clock.seconds(), self._long_polls.is_closed
        for name in self._largest_first():
            each = self._sums[name]
            age, pause = now - each.created_at, now - each.changed_at
            is_complete = pause >= PAUSE_SECONDS or age >= SUM_SECONDS_MAX
            if not each.is_mass:
                if age >= PAUSE_SECONDS or is_stopping:
                    del self._sums[name]
            elif is_stopping or (is_complete and self._deletion_lines.take(now)):
                self._log_deletion(name[0], self._sums.pop(name))
            elif pause >= SUM_SECONDS_MAX:
                del self._sums[name]
                self._suppressed += 1
        self._timer.stop()
        if self._sums:
            self._timer.start(PAUSE_SECONDS / 2, self._flush)

    def _log_deletion(self, caller: str, deleted: _Sum) -> None:
        suppressed, self._suppressed = self._suppressed, 0
        _log.info(
            "Mass deletion: {caller} deleted {count} keys "
            + ("by revoking a lease" if deleted.keys.lease else "under {prefix!r}")
            + " in group {gid}, starting {seconds} s ago"
            + (" ({suppressed} other deletions were not logged)" if suppressed else ""),
            event="mass_deletion",
            caller=caller or "anonymous",
            prefix=None if deleted.keys.lease else deleted.keys.prefix[:LOGGED_CHARACTERS_MAX],
            count=deleted.keys.number,
            seconds=ceil(self._clock.seconds() - deleted.requested_at),
            suppressed=suppressed,
            **self._member,
        )

    def log_restore(self, caller: str, report: RestoreReport) -> None:
        """Log what a client reports about its restore."""
        if self._restore_lines.take(self._clock.seconds()):
            counts = "to write, {deleted} to delete" if report.stage == "started" else "written, {deleted} deleted"
            _log.info(
                "Restore {stage} by {caller} under {prefixes!r} from the backup of {backup!r}: {written} keys "
                + counts,
                event="restore",
                stage=report.stage,
                caller=caller or "anonymous",
                prefixes=[*report.prefixes],
                backup=report.backup,
                written=report.written,
                deleted=report.deleted,
                **self._member,
            )
