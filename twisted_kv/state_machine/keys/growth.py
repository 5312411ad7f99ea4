"""Decides which writes a group refuses when it is *full* or a quota is *exhausted* (docs/operate/memory.md).

A write is rejected if it increases the total size of the keys that it names. While the group or quota still has
*reserve* memory, locks and the bookkeeping keys of queues and topics are not counted, so that programs can still
coordinate and finish their jobs. Even without a reserve, the keys of an existing job may grow enough to fail or delay
it.

All members must make the same decision, so these rules belong to a feature level. Only the leader estimates real memory
use (replica/tasks/memory_watch and quota_watch).
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from twisted_kv.errors import FULL_TEXT, QUOTA_TEXT
from twisted_kv.state_machine.commands import ErrorOutcome, SetFull
from twisted_kv.state_machine.feature_level import SAFE_DEFAULTS_LEVEL, TOPIC_LEVEL
from twisted_kv.state_machine.keys.records import value_size
from twisted_kv.state_machine.keys.topics import NUMBER_DIGITS, PUBLISH
from twisted_kv.state_machine.operations import PUT, size_of
from twisted_kv.state_machine.quota_index import QuotaIndex
from twisted_kv.state_machine.quotas import SetQuotaUsage
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import Step, Transaction

NEW_KEY_BYTES: Final = 256
"""The overhead that is counted for each key, in addition to its name and value."""
_COORDINATION_KEY: Final = re.compile(r"(lock|semaphore|election|once)/\{|queue/\{[^{}]+\}/(?!value/)")
"""These keys are recognized by name, so that the locks and workers of older clients keep working too."""
_CONSUMER_KEY: Final = re.compile(r"topic/\{[^{}]+\}/(consumers|claims)/")
_JOB_KEY: Final = re.compile(
    r"(queue/\{[^{}]+\}/)(?:value|waiting|running|worker|delayed|failed-value|(failed)/[^/]*)/([^/]+)"
)
JOB_GROWTH_BYTES: Final = 1024
"""A transaction may add this much to a job's keys, besides two more copies of its name. That is enough for the two keys
of a delay and a retry counter in the value, or for a short error."""
_SHORT_ERROR_BYTES_MAX: Final = 300
"""A longer error gets no such allowance, because failed jobs keep their memory."""


def from_reserve(step: Step) -> Step:
    """Mark a put so that it may use a full group's reserve memory. Other steps are returned unchanged.

    The mark is the field ``lacks_values``, which older servers ignore in a put. A new field would change the stored
    locks of transactions, which must be the same on older and newer members of a group.
    """
    return msgspec.structs.replace(step, lacks_values=True) if step.verb == PUT else step


class GrowthLimits:
    """The rules of a group that is full, or knows of exhausted quotas.

    Each ``refuse_`` method returns the outcome of a write that must be rejected, or None. The outcome's error is
    Unavailable, which older clients understand. Newer clients recognize the text, and raise GroupFull or QuotaExceeded.

    Args:
        full: the command that marked the group as full, or None.
        usage: the exhausted quotas. One whose keys have changed since, or whose limit was raised, is ignored.
        rejections: counts the rejected writes, by the name of the quota.
    """

    def __init__(self, full: SetFull | None, usage: SetQuotaUsage, index: QuotaIndex, rejections: Counter[str]) -> None:
        self._full = full
        self._full_refusal = _refusal(FULL_TEXT.format(gid=full.gid, mib=full.limit_bytes >> 20)) if full else None
        self._gid = usage.gid
        self._index = index
        self._rejections = rejections
        self._exhausted = {
            each.id: each
            for each in usage.exhausted
            if each.id in index.by_id and index.by_id[each.id].memory <= each.memory
        }

    @property
    def is_empty(self) -> bool:
        """Whether no write is rejected."""
        return self._full is None and not self._exhausted

    def is_exhausted(self, id_: int) -> bool:
        """Return whether the quota with this ID rejects writes."""
        return id_ in self._exhausted

    def is_free(self, key: str) -> bool:
        """Return whether a key may grow."""
        return self._full is None and self._index.id_of(key) not in self._exhausted

    def refuse_value(self, key: str, old: Value | None, new: Value | None) -> ErrorOutcome | None:
        """Reject replacing ``old`` with ``new`` if that adds data. None means absent."""
        if new is None or (old is not None and size_of(new) <= size_of(old)) or self.is_free(key):
            return None
        return self._refuse_in_quota(key) or self._full_refusal

    def refuse_bulk(self, values: Mapping[str, Value | None]) -> ErrorOutcome | None:
        """Reject a bulk write that puts a key which may not grow. The client then writes the keys one by one."""
        key = next((key for key, value in values.items() if value is not None and not self.is_free(key)), None)
        return None if key is None else self._full_refusal or self._quota_refusal(key)

    def refuse_lease(self) -> ErrorOutcome | None:
        """Reject a new lease if a full group has used up its reserve. Leases do not count against quotas."""
        return None if self._full is None or self._full.has_reserve else self._full_refusal

    def refuse_take(self) -> ErrorOutcome | None:
        """Reject taking a job if the jobs that were taken earlier have used up a second reserve."""
        return self._full_refusal if self._full is not None and self._full.has_reserve is False else None

    def refuse_changes(
        self,
        transaction: Transaction,
        changed: Mapping[str, Value | None],
        record_of: Callable[[str], Value | None],
        level: int,
    ) -> ErrorOutcome | None:
        """Reject a transaction that adds data to a full group or an exhausted quota. Range deletions offset nothing.

        Args:
            changed: key → its new record; None: it is deleted.
            record_of: returns the current record of a key.
            level: the group's feature level.
        """
        steps = [step for step in transaction.parts() if isinstance(step, Step) and step.key in changed]
        # No step names the key of a new event.
        heads = {step.key for step in steps if step.verb == PUBLISH}
        events = {key: None for key in changed if key[:-NUMBER_DIGITS] in heads} if heads else {}
        steps += [Step(PUT, key) for key in events]

        def stored(key: str) -> Value | None:
            return None if key in events else record_of(key)

        def grown_key(own: Sequence[Step], has_reserve: bool | None) -> str | None:
            """Return the key that grows most, if the keys of these steps grow in total."""
            exempt = {step.key for step in own if _uses_reserve(step, level)} if has_reserve else ()
            keys = [step.key for step in own if step.key not in exempt]
            growth = {key: _size(key, changed[key]) - _size(key, stored(key)) for key in keys}
            total = sum(growth.values())
            if total > 0 and level >= SAFE_DEFAULTS_LEVEL:
                total -= _allowed_job_growth(growth, changed, record_of)
            return max(growth, key=growth.__getitem__) if total > 0 else None

        by_quota: dict[int, list[Step]] = {}
        for step in steps if self._exhausted else ():
            if (id_ := self._index.id_of(step.key)) in self._exhausted:
                by_quota.setdefault(id_, []).append(step)
        for id_, own in by_quota.items():
            if (key := grown_key(own, self._exhausted[id_].has_reserve)) is not None:
                return self._refuse_in_quota(key)
        return None if self._full is None or grown_key(steps, self._full.has_reserve) is None else self._full_refusal

    def _refuse_in_quota(self, key: str) -> ErrorOutcome | None:
        if (id_ := self._index.id_of(key)) not in self._exhausted:
            return None
        self._rejections[self._index.by_id[id_].name] += 1
        return self._quota_refusal(key)

    def _quota_refusal(self, key: str) -> ErrorOutcome:
        quota, prefix = self._index.by_id[self._index.id_of(key)], json.dumps(self._index.scope_of(key))
        return _refusal(QUOTA_TEXT.format(gid=self._gid, name=quota.name, bytes=quota.memory, prefix=prefix))


def _refusal(text: str) -> ErrorOutcome:
    return ErrorOutcome("Unavailable", text)


def _uses_reserve(step: Step, level: int) -> bool:
    if level >= TOPIC_LEVEL and _CONSUMER_KEY.match(step.key):
        return True
    return (step.verb == PUT and step.lacks_values) or _COORDINATION_KEY.match(step.key) is not None


def _allowed_job_growth(
    growth: Mapping[str, int], changed: Mapping[str, Value | None], record_of: Callable[[str], Value | None]
) -> int:
    """Given the growth of some keys, return the part that is allowed because it belongs to existing jobs."""
    jobs: dict[str, list[str]] = {}
    for key in growth:
        if found := _JOB_KEY.fullmatch(key):
            jobs.setdefault(found[1] + found[3], []).append(key)
            if found[2] and (error := changed[key]) is not None and value_size(error) > _SHORT_ERROR_BYTES_MAX:
                return 0
    return sum(
        min(max(0, sum([growth[key] for key in keys])), JOB_GROWTH_BYTES + 2 * size_of(job))
        for job, keys in jobs.items()
        if any(record_of(key) is not None for key in keys)
    )


def _size(key: str, record: Value | None) -> int:
    return 0 if record is None else NEW_KEY_BYTES + size_of(key) + value_size(record)
