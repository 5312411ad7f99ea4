"""Reads keys of several groups at one point in time, without a log entry (docs/internals/snapshot-reads.md).

The Clerk reads from all groups, and then asks them again whether anything has changed. If nothing has, the results were
all current between the two rounds. These functions return None if they cannot get a snapshot, for example because the
keys keep changing, a server is older than 0.5.0, or the rounds would leave no time for two-phase commit. The caller
then uses two-phase commit, which also reports any error.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

from msgspec.structs import replace
from twisted.internet.defer import ensureDeferred

from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.client.calls.range_reader import RangeReader
from twisted_kv.client.calls.turns import HotKeys
from twisted_kv.client.routing.leader_client import LeaderClient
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


class _NoSnapshot(Exception):
    """A group has given a response from which no snapshot can be made."""


class _Part(Protocol):
    """One group's part of a read."""

    keys: Sequence[str]

    async def read(self, deadline: float) -> bool:
        """Read the part, and return whether it is unchanged since the previous call."""


async def read_values(router: KeyRouter, hot: HotKeys, keys: Sequence[str], deadline: float) -> dict[str, Value] | None:
    """Return the values of the keys that exist. Also return None if one group has all keys, or they are too many.

    This is a faster form of ``read_transaction``, for valid keys that are not locked.
    """
    if len(keys) > PLAIN_KEYS_MAX:
        return None
    by_leader: dict[LeaderClient | None, list[str]] = {}
    for key, shard in zip(keys, shards_of(keys, await router.count_shards(deadline)), strict=True):
        by_leader.setdefault(router.leader_of(shard), []).append(key)
    values: dict[str, Value] = {}
    parts = [_Keys(router, leader, some, values) for leader, some in by_leader.items() if leader is not None]
    if len(parts) < max(2, len(by_leader)) or not await _read_until_stable(router, hot, parts, deadline):
        return None
    return {key: values[key] for key in keys if key in values}


async def read_transaction(
    router: KeyRouter, hot: HotKeys, reader: RangeReader, transaction: Transaction, deadline: float
) -> bytes | None:
    """Return the encoded result of a read-only transaction that is within the limits of cross-shard transactions."""
    keys = [part.key for part in transaction.parts()]
    shards = dict(zip(keys, shards_of(keys, await router.count_shards(deadline)), strict=True))
    leaders = {key: leader for key, shard in shards.items() if (leader := router.leader_of(shard)) is not None}
    parts = {leader: _Steps(router, reader, leader, part) for leader, part in transaction.split(leaders).items()}
    if len(leaders) < len(shards) or not await _read_until_stable(router, hot, [*parts.values()], deadline):
        return None
    votes = {shards[key]: parts[leader].vote for key, leader in leaders.items()}
    decided = finish(decision((0, 0, 0), transaction, shards, votes, (), FEATURE_LEVEL))
    return None if decided.refusal else decided.result


async def _read_until_stable(router: KeyRouter, hot: HotKeys, parts: Sequence[_Part], deadline: float) -> bool:
    """Read the parts in rounds, and return whether there was a round in which none had changed.

    Keys that keep changing are remembered, and use two-phase commit immediately.
    """
    clock, keys = router.clock, [key for part in parts for key in part.keys]
    seconds = max([router.write_seconds(part.keys[0]) for part in parts])
    if hot.find(_READS, keys) or not can_try_reads(2, seconds, deadline - clock.seconds()):
        return False
    # A coordinator may reach a group that this Clerk cannot.
    until = clock.seconds() + poll_seconds(deadline - clock.seconds())
    with suppress(_NoSnapshot, KVError):
        for checks in range(1 + CHECKS_MAX):
            began = clock.seconds()
            are_unchanged = await gather([ensureDeferred(part.read(until)) for part in parts])
            if all(are_unchanged):
                return True
            until, now = deadline, clock.seconds()
            if checks and (checks == CHECKS_MAX or not can_try_reads(1, now - began, deadline - now)):
                changed = [part for part, is_unchanged in zip(parts, are_unchanged, strict=True) if not is_unchanged]
                hot.add(_READS, [key for part in changed for key in part.keys], 0.0)
                break
    return False


class _Keys:
    """Some keys of one group, whose values are stored in ``values``."""

    def __init__(self, router: KeyRouter, leader: LeaderClient, keys: Sequence[str], values: dict[str, Value]) -> None:
        self._router = router
        self._leader = leader
        self.keys = keys
        self._versions = [0] * len(keys)
        self._values = values

    async def read(self, deadline: float) -> bool:
        query = Read(tuple(self.keys), self._router.caller, self._router.cluster, True, False, tuple(self._versions))
        answer, _ = await self._leader.call(KV_READ, READS.encode(query), deadline, is_write=False)
        if type(answer) is not Outcomes or len(answer.outcomes) != len(self.keys):
            raise _NoSnapshot
        is_unchanged = True
        for index, outcome in enumerate(answer.outcomes):
            found: Any = outcome.value if type(outcome) is Done else None
            if found is None:
                raise _NoSnapshot
            if found is UNCHANGED.value:
                continue
            if type(found) is int:
                version = found
                self._values.pop(self.keys[index], None)
            else:
                version, self._values[self.keys[index]] = found[2], found[1]
            is_unchanged &= version == self._versions[index]  # an older server returns every entry again
            self._versions[index] = version
        return is_unchanged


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
