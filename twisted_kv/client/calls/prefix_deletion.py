"""Deletes all keys with a prefix, using one range deletion per shard.

Each group first reports which of its shards have such keys. That read is linearizable, so the deletion in an empty
shard takes effect at that moment, without a log entry. All other shards get a deletion, including those about which the
group reports nothing.
"""

from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from itertools import count
from typing import Any, Final

from twisted.internet.defer import CancelledError, ensureDeferred

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.client.calls.lock_blocks import Fences
from twisted_kv.client.calls.long_calls import silence_limit
from twisted_kv.client.calls.router import Router
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.constants import KEY_BYTES_MAX
from twisted_kv.common.scheduling.budget import poll_seconds
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import KVError, OutcomeUnknown
from twisted_kv.state_machine.commands import SCANS, RangePage, ReadRange
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.key_shards import has_whole_tag, shard_of
from twisted_kv.state_machine.transactions import (
    TRANSACT,
    TRANSACTION_RESULTS,
    TRANSACTIONS,
    Step,
    Transaction,
    TransactionResult,
    deletion_in_shard,
)
from twisted_kv.transport.protocol import KV_SCAN

DELETION_SECONDS_MAX: Final = 300.0
"""The time limit for deleting one shard's keys, once a leader has received the request."""
LEADER_CHECKS: Final = 10
"""How often a slow read checks that its group still has a leader."""
_FIRST_KEY, _LAST_KEY = "\0", "\U0010ffff" * (KEY_BYTES_MAX // 4)


async def delete_prefixes(clerk: KeyCalls, prefixes: Sequence[str], timeout: float | None = None) -> int:
    """Delete all keys with these prefixes, and return how many were deleted.

    If a group fails, the others continue, and its error is raised afterwards. The error is ``definite`` only if no key
    was deleted.
    """
    router, deleted, is_unknown = clerk._router, 0, False
    for prefix in prefixes:
        KeyScan("keys", prefix, None, None, False, None)  # validates the prefix

    async def add(deleting: Awaitable[Any]) -> None:
        nonlocal deleted, is_unknown
        try:
            found = await deleting
        except OutcomeUnknown:
            is_unknown = True
            raise
        deleted += sum(found) if isinstance(found, tuple) else found

    async def delete_in_group(leader: LeaderClient | None, parts: Mapping[str, dict[int, str]]) -> None:
        for prefix, keys in parts.items():
            step = deletion_in_shard(prefix or _FIRST_KEY, end_of_prefix(prefix) or _LAST_KEY)
            began, deadline = router.clock.seconds(), router.deadline_after(timeout)
            few, unknown = await _find_occupied(router, leader, prefix, [*keys], deadline)
            if leader is not None and leader.leader_known:  # the timeout counts from the leader's last response
                deadline += max(0.0, leader.monitor.heard_at - began)
            seconds: float | None = router.seconds_until(deadline)
            # Shards that may have many keys go one at a time, so that the group serves other calls in between.
            for shards in filter(None, [few, *[[shard] for shard in unknown]]):
                deletions = [add(delete_ranges(router, keys[shard], (step,), seconds)) for shard in shards]
                await wait_for_all([*map(ensureDeferred, deletions)])
                seconds = timeout

    shard_count = await router.count_shards(router.deadline_after(timeout))
    by_group: dict[LeaderClient | None, dict[str, dict[int, str]]] = {}
    for prefix in map(str.__str__, prefixes):
        for key in key_of_each_shard(prefix, shard_count):
            shard = shard_of(key, shard_count)
            by_group.setdefault(router.leader_of(shard), {}).setdefault(prefix, {})[shard] = key
    try:
        await wait_for_all([ensureDeferred(delete_in_group(*each)) for each in by_group.items()])
        if any(map(_LAST_KEY.startswith, prefixes)):  # no range contains this key
            await add(clerk.delete(_LAST_KEY, timeout=timeout))
    except KVError as error:
        error.definite = error.definite and not (deleted or is_unknown)  # type: ignore[misc]
        raise
    return deleted


async def _find_occupied(
    router: Router, leader: LeaderClient | None, prefix: str, shards: Sequence[int], deadline: float
) -> tuple[Sequence[int], Sequence[int]]:
    """Return the shards of a group that have a few keys with this prefix, and the shards that may have any number.

    The read is only an optimization. An error is ignored. If the group has no leader during
    the second half of the time, the read is canceled, because the shards may be in another group.
    """
    if leader is None or has_whole_tag(prefix) or router.known_shards <= 1:
        return (), shards
    bounds, names = (prefix, end_of_prefix(prefix)), (router.caller, router.cluster)
    query = SCANS.encode(ReadRange(tuple(shards), *bounds, False, router.settings.few_keys, 0, "occupied", *names))
    reading = ensureDeferred(leader.call(KV_SCAN, query, deadline, is_write=False))
    timer, is_given_up, seconds = Timer(router.clock), False, poll_seconds(router.seconds_until(deadline))

    def give_up_without_leader() -> None:
        nonlocal is_given_up
        if is_given_up := not leader.leader_known:
            reading.cancel()
        elif router.clock.seconds() < deadline:
            timer.start(seconds / LEADER_CHECKS, give_up_without_leader)

    timer.start(seconds, give_up_without_leader)
    try:
        page, _ = await reading
    except (KVError, CancelledError) as error:
        if isinstance(error, CancelledError) and not is_given_up:
            raise
        page = None
    finally:
        timer.stop()
    return (page.values, page.missing) if isinstance(page, RangePage) else ((), shards)


async def delete_ranges(router: Router, key: str, steps: tuple[Step, ...], timeout: float | None) -> tuple[int, ...]:
    """Execute range deletions in a key's shard, and return the number of keys that each one deleted.

    A leader must receive the request within ``timeout``. The deletion itself may take much longer, but the call fails
    if the leader is unresponsive for ``timeout`` seconds.
    """
    send = partial(_delete_in_shard, router, key, router.deadline_after(timeout))
    return (await Fences(router).execute(Transaction((), steps), send, timeout)).results


async def _delete_in_shard(router: Router, key: str, deadline: float, deletion: Transaction) -> TransactionResult:
    shard = shard_of(key, await router.count_shards(deadline))
    seconds, encoded = router.seconds_until(deadline), TRANSACTIONS.encode(deletion)
    longest = max(seconds, DELETION_SECONDS_MAX)
    if deletion.when:
        deleting = router.send_transaction(key, deletion, encoded, longest)
    else:
        deleting = router.begin(TRANSACT, key, encoded, None, longest)

    def time_out() -> None:
        if (call := router.calls.find(deleting)) is not None:
            call.timeout = seconds
            router.calls.time_out(call)

    withdrawal = Timer(router.clock)
    withdrawal.start(seconds, router.calls.withdraw, deleting)
    try:
        with silence_limit(router, [shard], seconds, time_out):
            return TRANSACTION_RESULTS.decode(await deleting)
    finally:
        withdrawal.stop()


def key_of_each_shard(prefix: str, shard_count: int) -> list[str]:
    """Return one key with this prefix for each shard that can contain such keys."""
    keys = {shard_of(prefix, shard_count): prefix} if prefix else {}
    numbers = count()
    while not keys or (len(keys) < shard_count and not has_whole_tag(prefix)):
        key = f"{prefix}{next(numbers)}"
        keys[shard_of(key, shard_count)] = key
    return [*keys.values()]
