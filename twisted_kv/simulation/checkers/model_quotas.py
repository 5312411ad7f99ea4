"""The rules of quotas for the reference model, and the checkers of their accounting and of evictions.

This was written from docs/operate/quotas-and-caches.md, and shares no code with the state machine's index and meters.
"""

import re
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from twisted_kv.state_machine.quotas import Quota
from twisted_kv.state_machine.transactions import Condition, Step

_OVERHEAD_BYTES: Final = 250
_REDIS_KEY: Final = re.compile(r"\{?redis:")
_LOCK_OR_JOB: Final = re.compile(r"(lock|semaphore|election|once|queue|topic)/\{")


def quota_of(key: str, quotas: Sequence[Quota]) -> Quota | None:
    """Return the quota with the longest prefix of a key, or None."""
    matches = [(len(prefix), quota) for quota in quotas for prefix in quota.prefixes if key.startswith(prefix)]
    return max(matches, key=lambda match: match[0])[1] if matches else None


def usage_of(items: Iterable[tuple[str, str | bytes]], quotas: Sequence[Quota]) -> Counter[str]:
    """Return the bytes that these keys and values use, by the name of the quota.

    >>> usage_of([("a/é", b"x"), ("b", "")], [Quota("a", ("a/",), 1)])
    Counter({'a': 255})
    """
    used: Counter[str] = Counter()
    for key, value in items:
        if (quota := quota_of(key, quotas)) is not None:
            size = len(value.encode() if isinstance(value, str) else value)
            used[quota.name] += _OVERHEAD_BYTES + len(key.encode()) + size
    return used


class ExhaustedQuotas:
    """The quotas that a group's log has marked as exhausted, and whose limits have not been raised since."""

    def __init__(self, machine: Any = None) -> None:
        self._quotas = machine.users.quotas if machine else ()
        self._has_reserve: dict[Quota | None, bool] = {}
        for each in machine.group_state.quota_usage.exhausted if machine else ():
            if (quota := machine.quotas.by_id.get(each.id)) is not None and quota.memory <= each.memory:
                self._has_reserve[quota] = each.has_reserve

    def covers(self, key: str) -> bool:
        """Return whether a key belongs to an exhausted quota."""
        return quota_of(key, self._quotas) in self._has_reserve

    def grows(self, parts: Iterable[Condition | Step], growth: Callable[[Sequence[Step], bool], int]) -> bool:
        """Return whether any of them grows. ``growth`` takes a quota's steps, and whether it has a reserve."""
        steps = [part for part in parts if isinstance(part, Step)] if self._has_reserve else []
        return any(
            growth([step for step in steps if quota_of(step.key, self._quotas) == quota], has_reserve) > 0
            for quota, has_reserve in self._has_reserve.items()
        )


NO_QUOTAS: Final = ExhaustedQuotas()


def wrong_eviction(key: str, lease: int, is_locked: bool, left: Container[str], quotas: Sequence[Quota]) -> str:
    """Return why a key must not have been evicted, or "". ``left`` has the keys that remain in its shard."""
    quota, collection = quota_of(key, quotas), key.partition("\uffff")[0] if _REDIS_KEY.match(key) else key
    if quota is None or not quota.evict:
        return f"it is outside every cache: its quota is {quota}"
    if lease or _LOCK_OR_JOB.match(key):
        return "it is a lock, a job or a key with a lease"
    if is_locked:
        return "a transaction has locked it"
    return "its Redis collection remains" if collection in left else ""


def stored_items(copy: Any) -> Iterator[tuple[str, str | bytes]]:
    """Yield the keys and values of a shard copy."""
    keys = copy.unchecked.keys
    return ((key, keys.get(key)) for key in keys)


def wrong_meters(machine: Any) -> Iterator[str]:
    """Describe each of a member's shard copies whose counted usage differs from its keys."""
    for copy in machine.copies:
        meter = copy.unchecked.keys.meter
        if meter is not None and meter.is_complete:
            counted: Mapping[str, int] = {meter.index.by_id[id_].name: n for id_, n in meter.sizes.items() if n}
            if counted != (expected := dict(usage_of(stored_items(copy), meter.index.quotas))):
                yield f"counts {counted} in shard {copy.shard}, whose keys use {expected}"
