"""Reads keys of several groups at one point in time, without a log entry (docs/internals/snapshot-reads.md).

``read_until_stable`` reads from all groups, and then asks them again whether anything has changed. If nothing has, the
results were all current between the two rounds. The Clerk and the Redis listener both use it. It fails if the keys keep
changing, or the rounds would leave no time for two-phase commit. The caller then uses two-phase commit, which also
reports any error.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

from msgspec.structs import replace
from twisted.internet.defer import ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.client.calls.range_reader import RangeReader
from twisted_kv.client.calls.turns import HotKeys
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.budget import can_try_reads, poll_seconds
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import KVError
from twisted_kv.state_machine.commands import READS, SCAN_BYTES_MAX, SCANS, UNCHANGED, Done, Read, ReadSteps
from twisted_kv.state_machine.commit_commands import BranchResults, Vote
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.group.votes import decision
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTION_RESULTS, TRANSACTIONS, Transaction
from twisted_kv.transport.protocol import KV_READ, Outcomes

CHECKS_MAX: Final = 2
"""The number of rounds after the first. Each one also reads again what has changed."""
PLAIN_KEYS_MAX: Final = 1000
"""More keys are read as a transaction, whose limits and scheduling then apply."""
_READS: Final = "snapshot reads"
"""Stands for all these reads in the Clerk's hot keys."""

type Results = tuple[list[Any] | None, bool]
"""Each key's result, or None if any key was not read; and whether one group has read all keys of the snapshot."""
type ReadVersions = Callable[[Sequence[str], Sequence[int], float], Awaitable[Results]]
"""Reads keys, given their known versions and a deadline.

A key's result is its Entry, its version if it is absent, or True if it still has the known version.
"""


class _NoSnapshot(Exception):
    """A group has given a response from which the snapshot cannot be made."""


class _Part(Protocol):
    """A part of a read. All parts are read in parallel."""

    keys: Sequence[str]

    async def read(self, deadline: float) -> bool:
        """Read the part, and return whether it is unchanged since the previous call."""


async def read_until_stable(
    clock: IReactorTime, parts: Sequence[_Part], deadline: float, hot: HotKeys | None = None
) -> bool:
    """Read the parts in rounds, and return whether there was a round in which none had changed.

    Args:
        hot: remembers the keys that keep changing.
    """
    began = clock.seconds()
    until = began + poll_seconds(deadline - began)  # a coordinator may reach a group that this client cannot
    for checks in range(1 + CHECKS_MAX):
        try:
            if len(parts) == 1:
                are_unchanged = [await parts[0].read(until)]
            else:
                are_unchanged = await gather([ensureDeferred(part.read(until)) for part in parts])
        except _NoSnapshot:
            return False
        if all(are_unchanged):
            return True
        now = clock.seconds()
        if checks and not can_try_reads(1, now - began, deadline - now):
            break
        began, until = now, deadline
    if hot is not None:
        changed = [part for part, is_unchanged in zip(parts, are_unchanged, strict=True) if not is_unchanged]
        hot.add(_READS, [key for part in changed for key in part.keys], 0.0)
    return False


class VersionedKeys:
    """The part of a read that consists of plain keys.

    Args:
        used: the keys' versions, if the caller has already read them and used their values. The read then fails as soon
            as a value has changed.

    Attributes:
        found: each key's Entry, or its version if it is absent or has not changed since ``used``.
        is_outdated: whether a value has changed since ``used``.
    """

    def __init__(self, read: ReadVersions, keys: Sequence[str], used: Sequence[int] = ()) -> None:
        self._read = read
        self.keys = keys
        self._used = used
        self._versions = [*used] or [0] * len(keys)
        self.found: list[Any] = self._versions
        self.is_outdated = False

    async def read(self, deadline: float) -> bool:
        """Read the keys, and return whether they are unchanged, or form a snapshot without confirmation."""
        results, is_snapshot = await self._read(self.keys, self._versions, deadline)
        if results is None:
            raise _NoSnapshot
        if results.count(True) == len(results):
            return True
        self.found = [old if new is True else new for old, new in zip(self.found, results, strict=True)]
        before, self._versions = self._versions, [each if type(each) is int else each.revision for each in self.found]
        # The version of an absent key is negative, and can change while the key stays absent.
        if self._used and any(max(old, 0) != max(new, 0) for old, new in zip(self._used, self._versions, strict=True)):
            self.is_outdated = True
            raise _NoSnapshot
        return is_snapshot or self._versions == before


async def read_values(router: KeyRouter, hot: HotKeys, keys: Sequence[str], deadline: float) -> dict[str, Value] | None:
    """Return the values of the keys that exist, or None if there is no snapshot.

    This is a faster form of ``read_transaction``, for valid keys that are not locked. It also returns None if one group
    has all keys, or they are too many.
    """
    if len(keys) > PLAIN_KEYS_MAX:
        return None
    by_leader: dict[LeaderClient | None, list[str]] = {}
    for key, shard in zip(keys, shards_of(keys, await router.count_shards(deadline)), strict=True):
        by_leader.setdefault(router.leader_of(shard), []).append(key)
    parts = [
        VersionedKeys(partial(_read_group, router, each), some) for each, some in by_leader.items() if each is not None
    ]
    if len(parts) < max(2, len(by_leader)) or not await _read_unless_hot(router, hot, parts, deadline):
        return None
    values = {each.key: each.value for part in parts for each in part.found if type(each) is Entry}
    return {key: values[key] for key in keys if key in values}


async def _read_group(
    router: KeyRouter, leader: LeaderClient, keys: Sequence[str], versions: Sequence[int], deadline: float
) -> Results:
    query = Read(tuple(keys), router.caller, router.cluster, True, False, tuple(versions))
    answer, _ = await leader.call(KV_READ, READS.encode(query), deadline, is_write=False)
    found: list[Any] = (
        [each.value for each in answer.outcomes if type(each) is Done] if type(answer) is Outcomes else []
    )
    return [Entry(*each) if type(each) is list else each for each in found] if len(found) == len(keys) else None, False


async def read_transaction(
    router: KeyRouter, hot: HotKeys, reader: RangeReader, transaction: Transaction, deadline: float
) -> bytes | None:
    """Return the encoded result of a read-only transaction, or None if there is no snapshot.

    The transaction must be within the limits of cross-shard transactions.
    """
    keys = [part.key for part in transaction.parts()]
    shards = dict(zip(keys, shards_of(keys, await router.count_shards(deadline)), strict=True))
    leaders = {key: leader for key, shard in shards.items() if (leader := router.leader_of(shard)) is not None}
    parts = {leader: _Steps(router, reader, leader, part) for leader, part in transaction.split(leaders).items()}
    if len(leaders) < len(shards) or not await _read_unless_hot(router, hot, [*parts.values()], deadline):
        return None
    votes = {shards[key]: parts[leader].vote for key, leader in leaders.items()}
    decided = finish(decision((0, 0, 0), transaction, shards, votes, (), FEATURE_LEVEL))
    return None if decided.refusal else decided.result


async def _read_unless_hot(router: KeyRouter, hot: HotKeys, parts: Sequence[_Part], deadline: float) -> bool:
    """Like ``read_until_stable``, but fail immediately if keys have recently kept changing, or time is short."""
    keys = [key for part in parts for key in part.keys]
    seconds = max([router.write_seconds(part.keys[0]) for part in parts])
    if hot.find(_READS, keys) or not can_try_reads(2, seconds, deadline - router.clock.seconds()):
        return False
    try:
        return await read_until_stable(router.clock, parts, deadline, hot)
    except KVError:
        return False


class _Steps:
    """The conditions and steps of one group.

    Attributes:
        vote: the results of both branches, because the conditions of other groups decide which one is needed.
    """

    def __init__(self, router: KeyRouter, reader: RangeReader, leader: LeaderClient, part: Transaction) -> None:
        self._reader = reader
        self._leader = leader
        self._otherwise_count = len(part.otherwise)
        both = TRANSACTIONS.encode(Transaction(part.when, part.otherwise + part.then, part.otherwise))
        self.keys: Sequence[str] = [each.key for each in part.parts()]
        self._query = ReadSteps(self.keys[0], both, router.caller, router.cluster, True, ())
        self.vote = Vote((), False, BranchResults(), BranchResults())

    async def read(self, deadline: float) -> bool:
        if len(SCANS.encode(self._query)) > SCAN_BYTES_MAX:
            raise _NoSnapshot
        answer = await self._reader.ask(self._leader, self._query, deadline)
        if answer == UNCHANGED:
            return True
        if type(answer) is not Done or type(answer.value) is not list:
            raise _NoSnapshot
        versions, encoded = answer.value
        self._query, result = replace(self._query, versions=tuple(versions)), TRANSACTION_RESULTS.decode(encoded)
        otherwise, then = result.results[: self._otherwise_count], result.results[self._otherwise_count :]
        self.vote = Vote((), result.succeeded, BranchResults(then), BranchResults(otherwise))
        return False
