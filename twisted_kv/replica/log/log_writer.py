"""Saves each ``Ready`` of a replica in its log, and notices a disk that hangs or is full."""

from collections.abc import Callable
from functools import partial
from typing import Final

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.constants import ELECTION_TICKS, MIB, TICK_SECONDS
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.consensus.types import DiskFull, Ready, SaveResumed, SaveStalled
from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.member_parts import MemberParts

_log: Final = Logger(__name__)
STALL_SECONDS = ELECTION_TICKS * TICK_SECONDS
SAVE_RETRY_SECONDS: Final = 0.5
LARGE_BYTES: Final = 1 * MIB
BYTES_PER_SECOND_MIN: Final = 4 * MIB
"""A large save stalls only if the disk is slower than this."""


class LogWriter:
    """Saves one ``Ready`` at a time.

    Args:
        free_disk_space: called before a save is repeated.
        on_saved: called with each ``Ready`` that is on disk.
        on_event: called with the event for the core when a problem begins or ends.
        on_failed: called after any error other than a full disk.

    Attributes:
        problem: why the current save has not finished; None if the disk is keeping up.
    """

    def __init__(
        self,
        parts: MemberParts,
        free_disk_space: Callable[[], Deferred[None]],
        on_saved: Callable[[Ready], None],
        on_event: Callable[[DiskFull | SaveStalled | SaveResumed], None],
        on_failed: Callable[[Failure], None],
    ) -> None:
        self._store = parts.directory.log
        self._disk = parts.log_disk
        self._clock = parts.clock
        self._stall_seconds = STALL_SECONDS + parts.extra_seconds
        self._stats = parts.stats
        self._log_fields = parts.log_fields
        self._free_disk_space = free_disk_space
        self._on_saved = on_saved
        self._on_event = on_event
        self._on_failed = on_failed
        self._begun_at: float | None = None
        self._large_bytes = 0
        self._retry = Timer(parts.clock)
        self.problem: DiskFull | SaveStalled | None = None

    @property
    def is_saving_much(self) -> bool:
        """Whether a large save is in progress on a disk that is keeping up."""
        return self._large_bytes > 0 and self._begun_at is not None and self.problem is None

    def save(self, ready: Ready) -> None:
        """Start a save, and retry it for as long as the disk is full."""
        self._begun_at, size = self._clock.seconds(), 0
        for entry in ready.entries:
            for command in entry.commands:
                size += len(command)
        self._large_bytes = size if size > LARGE_BYTES else 0
        if self._large_bytes and hasattr(self._disk, "expect_delays"):
            self._disk.expect_delays()  # a fast disk would otherwise save it in the reactor's thread
        self._attempt(ready)

    def check(self) -> None:
        """Report a save that takes too long. Called at each tick."""
        seconds = 0.0 if self._begun_at is None else self._clock.seconds() - self._begun_at
        if self.problem is None and seconds > self._stall_seconds + self._large_bytes / BYTES_PER_SECOND_MIN:
            _log.error(
                "A save has not finished for {seconds:.1f} s", event="save_stalled", **self._log_fields, seconds=seconds
            )
            self.problem = SaveStalled()
            self._on_event(self.problem)

    def abandon(self) -> None:
        """Stop retrying the current save, and ignore its result."""
        self._begun_at = None
        self._retry.stop()

    def _attempt(self, ready: Ready) -> None:
        saving = self._disk.run(partial(self._store.save, ready))
        saving.addCallbacks(self._on_done, self._on_refused, (ready,), errbackArgs=(ready,))
        saving.addErrback(self._on_failed)

    def _on_done(self, _: None, ready: Ready) -> None:
        if self._begun_at is None:
            return
        self._stats.saves.observe(self._clock.seconds() - self._begun_at)
        self._begun_at = None
        if self.problem is not None:
            self.problem = None
            _log.info("Saves finish again", event="saves_resumed", **self._log_fields)
            self._on_event(SaveResumed())
        self._on_saved(ready)

    def _on_refused(self, failure: Failure, ready: Ready) -> None:
        """Report a full disk, try to free space, and retry the save. Nothing was saved."""
        failure.trap(SaveRefused)
        if self._begun_at is None:
            return
        before, self.problem = self.problem, DiskFull()
        if before is None:
            _log.error(
                "The disk is full: this replica neither leads nor votes until there is room",
                event="disk_full",
                **self._log_fields,
            )
            self._on_event(DiskFull())
        self._free_disk_space().addCallback(self._retry_later, ready).addErrback(self._on_failed)

    def _retry_later(self, _: None, ready: Ready) -> None:
        if self._begun_at is not None:
            self._retry.start(SAVE_RETRY_SECONDS, self._attempt, ready)
