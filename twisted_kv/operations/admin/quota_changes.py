"""Predicts what a change to the quotas would evict, and restores the quotas of a backup."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple

from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.operations.admin.prefix_usage import Size
from twisted_kv.replica.tasks.memory_watch import CACHE_MARGIN_DIVISOR
from twisted_kv.state_machine.quota_index import PROTECTED_PREFIXES, QuotaIndex
from twisted_kv.state_machine.quotas import Quota
from twisted_kv.transport.protocol import GroupLoad


class Eviction(NamedTuple):
    """What a change does to a cache.

    Attributes:
        evictable: the size of its keys, without locks and jobs.
        memory: the bytes that would be evicted immediately.
    """

    quota: Quota
    evictable: Size
    memory: int


async def predict_evictions(
    before: Sequence[Quota],
    after: Sequence[Quota],
    loads: Iterable[GroupLoad],
    measure: Callable[[str], Awaitable[Size]],
) -> list[Eviction]:
    """Return the effect on each cache that is new, has a lower limit or covers other keys.

    A cache also gains keys when a quota within it is removed.

    Args:
        loads: the groups' loads. A nearly full group evicts even from a cache that is within its limit.
        measure: returns the size of all keys with a prefix.
    """
    old, new = QuotaIndex(before), QuotaIndex(after)
    capacities = [(sum(load.needs), load.capacity_bytes) for load in loads if load.capacity_bytes]
    lacking = sum([max(0, need - capacity + capacity // CACHE_MARGIN_DIVISOR) for need, capacity in capacities])
    prefixes = sorted({*PROTECTED_PREFIXES, *[prefix for quota in after for prefix in quota.prefixes]})
    parents = dict(_parents(prefixes))
    sizes: dict[str, Size] = {}

    async def size_of(own: Sequence[str]) -> Size:
        """Return the size of the keys for which one of these is the longest matching prefix."""
        signs = [(prefix, 1) for prefix in own] + [(child, -1) for child, parent in parents.items() if parent in own]
        for prefix, _ in signs:
            if prefix not in sizes:
                sizes[prefix] = await measure(prefix)
        keys, size = [max(0, sum([sign * sizes[prefix][field] for prefix, sign in signs])) for field in (0, 1)]
        return Size(keys, size)

    evictions = []
    for id_, quota in new.by_id.items():
        if quota.evict and not (id_ in old.caches and old.by_id[id_].memory <= quota.memory):
            own = [prefix for prefix in prefixes if new.id_of(prefix) == id_]
            evictable = await size_of([prefix for prefix in own if new.may_evict(prefix)])
            excess = max((await size_of(own)).memory - quota.memory, lacking)
            evictions.append(Eviction(quota, evictable, min(excess, evictable.memory)))
    return evictions


def _parents(prefixes: Sequence[str]) -> Iterable[tuple[str, str]]:
    """Yield each of these sorted prefixes that extends another one, with the longest such prefix."""
    enclosing: list[str] = []
    for prefix in prefixes:
        while enclosing and not prefix.startswith(enclosing[-1]):
            enclosing.pop()
        if enclosing:
            yield prefix, enclosing[-1]
        enclosing.append(prefix)


async def restore_quotas(admin: ControllerClerk, quotas: Sequence[Quota], replaces: bool, timeout: float) -> list[str]:
    """Create the quotas that the cluster lacks, and return their names. With ``replaces``, also replace the others.

    Eviction is enabled last, so that a cache never covers the keys of a more specific quota that is still missing.
    """
    present = {each.name: each for each in (await admin.users(timeout=timeout)).quotas}
    written = [each for each in quotas if each.name not in present or (replaces and present[each.name] != each)]
    for quota in written:
        await admin.set_quota(quota.name, quota.prefixes, memory=quota.memory, timeout=timeout)
    for quota in [each for each in written if each.evict]:
        await admin.set_quota(quota.name, quota.prefixes, memory=quota.memory, evict=True, timeout=timeout)
    return [quota.name for quota in written]
