"""Decides which writes a group refuses when it is *full*, that is, at its memory limit (docs/operate/memory.md).

A write is rejected if it increases the total size of the keys that it names. While the group still has *reserve*
memory, locks and the bookkeeping keys of queues are not counted, so that programs can still coordinate and finish their
jobs.

All members must make the same decision, so these rules belong to a feature level. Only the leader estimates real memory
use (replica/tasks/memory_watch).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from twisted_kv.errors import FULL_TEXT
from twisted_kv.state_machine.commands import ErrorOutcome, SetFull
from twisted_kv.state_machine.keys.records import value_size
from twisted_kv.state_machine.operations import PUT, size_of
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import Step, Transaction

NEW_KEY_BYTES: Final = 256
"""The overhead that is counted for each key, in addition to its name and value."""
_COORDINATION_KEY: Final = re.compile(r"(lock|semaphore|election|once)/\{|queue/\{[^{}]+\}/(?!value/)")
"""These keys are recognized by name, so that the locks and workers of older clients keep working too."""


def from_reserve(step: Step) -> Step:
    """Mark a put so that it may use a full group's reserve memory. Other steps are returned unchanged.

    The mark is the field ``lacks_values``, which older servers ignore in a put. A new field would change the stored
    locks of transactions, which must be the same on older and newer members of a group.
    """
    return msgspec.structs.replace(step, lacks_values=True) if step.verb == PUT else step


class FullGroup:
    """The rules of a group that is full.

    Attributes:
        state: the command that marked it as full.
        refusal: the outcome of a write that needs more memory. Its error is Unavailable, which older clients
            understand. Newer clients recognize the text, and raise GroupFull.
    """

    def __init__(self, state: SetFull) -> None:
        self.state = state
        self.refusal = ErrorOutcome("Unavailable", FULL_TEXT.format(gid=state.gid, mib=state.limit_bytes >> 20))

    def refuses_value(self, old: Value | None, new: Value | None) -> bool:
        """Return whether replacing ``old`` with ``new`` must be refused because it adds data. None means absent."""
        return new is not None and (old is None or size_of(new) > size_of(old))

    def refuses_changes(
        self, transaction: Transaction, changed: Mapping[str, Value | None], record_of: Callable[[str], Value | None]
    ) -> bool:
        """Return whether a transaction must be refused because it adds data. Range deletions do not offset puts.

        Args:
            changed: key → its new record; None: it is deleted.
            record_of: returns the current record of a key.
        """
        steps = [step for step in transaction.parts() if isinstance(step, Step) and step.key in changed]
        counted = {step.key for step in steps} - {step.key for step in steps if self._uses_reserve(step)}
        return sum([_size(key, changed[key]) - _size(key, record_of(key)) for key in counted]) > 0

    def _uses_reserve(self, step: Step) -> bool:
        is_marked = step.verb == PUT and step.lacks_values
        return self.state.has_reserve and (is_marked or _COORDINATION_KEY.match(step.key) is not None)


def _size(key: str, record: Value | None) -> int:
    return 0 if record is None else NEW_KEY_BYTES + size_of(key) + value_size(record)
