"""Reads the keys that all connections of a user need in one reactor iteration, with one request to each group.

This is faster than one Clerk call per key, and each group's keys form a snapshot. Only a throttled read is retried.
After any failure the caller uses the Clerk, which also finds the new leader or group. If the replica in this process
can respond without waiting, it is asked immediately, without batching.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IDelayedCall

from twisted_kv.client.calls.snapshot_reads import Results
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.common.entry import Entry
from twisted_kv.listeners.redis.execution.shared import SharedParts
from twisted_kv.state_machine.commands import READS, Done, Read
from twisted_kv.state_machine.key_shards import shards_of
from twisted_kv.state_machine.operations import check_key
from twisted_kv.transport.protocol import KV_READ, Busy, Outcomes

BATCH_KEYS: Final = 1000
"""This many queued keys are sent without waiting for the end of the iteration."""
AT_ONCE_KEYS_MAX: Final = 100
"""Larger reads always use a request. A large command makes many such reads, and the reactor must run between them."""

ATTEMPT_SECONDS: Final = 2.0
"""After this time, a read continues as ordinary calls of the Clerk, which have their own timeout."""
_FAILED: Final = sentinel("_FAILED")


class _Read:
    """One call of ``read``, in an iteration that queries several groups. Its keys are the slice ``start:end``."""

    def __init__(self, done: Deferred[Results], start: int, end: int, groups: int) -> None:
        self.done = done
        self.start = start
        self.end = end
        self.groups_left = groups
        self.is_snapshot = groups == 1


class ShardReads:
    """The reads of one Clerk.

    Args:
        reads_entries: whether to return each key's Entry instead of its value. An absent key then gives its version
            (``KeyTable.version_of``) instead of None.
        on_waited: called when a reactor iteration has passed during a read.
    """

    def __init__(self, clerk: Clerk, shared: SharedParts, reads_entries: bool, on_waited: Callable[[], None]) -> None:
        self._clerk = clerk
        self._clock = shared.background.clock
        self._shared = shared
        self._on_waited = on_waited
        self._reads_entries = reads_entries
        self._keys: list[str] = []
        self._shards: list[int] = []
        self._versions: list[int] = []
        self._waiting: list[tuple[Deferred[Results], int]] = []
        self._timer: IDelayedCall | None = None

    async def read(self, keys: Sequence[str], known: Sequence[int] = ()) -> Results:
        """Read at most BATCH_KEYS keys. A key that still has its version in ``known`` gives True."""
        versions = known or [0] * len(keys)
        outcomes = self._shared.read_at_once(self._query(keys, versions)) if len(keys) <= AT_ONCE_KEYS_MAX else None
        if outcomes is not None and not any(map(check_key, keys)):
            values = [outcome.value for outcome in outcomes if type(outcome) is Done]
            if len(values) == len(keys):
                self._clerk.router.seen.raise_to(self._shared.stamp())
                return values, True
        shard_count = await self._clerk.router.count_shards(self._clock.seconds() + CALL_TIMEOUT_SECONDS)
        results, is_snapshot = await self._read_with_others(keys, shards_of(keys, shard_count), versions)
        self._on_waited()
        if self._reads_entries and results is not None:
            results = [Entry(*each) if type(each) is list else each for each in results]
        return results, is_snapshot

    def _query(self, keys: Sequence[str], versions: Sequence[int]) -> Read:
        known = tuple(versions) if self._reads_entries else ()
        return Read(tuple(keys), self._clerk.router.caller, self._clerk.cluster, self._reads_entries, False, known)

    def _read_with_others(self, keys: Sequence[str], shards: Sequence[int], known: Sequence[int]) -> Deferred[Results]:
        done: Deferred[Results] = Deferred()
        self._keys += keys
        self._shards += shards
        self._versions += known
        self._waiting.append((done, len(self._keys)))
        if len(self._keys) >= BATCH_KEYS:
            self.flush()
        elif self._timer is None:
            self._timer = self._clock.callLater(0, self.flush)
        return done

    def flush(self) -> None:
        """Send the queued reads."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        keys, shards, versions, waiting = self._keys, self._shards, self._versions, self._waiting
        self._keys, self._shards, self._versions, self._waiting, self._timer = [], [], [], [], None
        leaders = {shard: self._clerk.router.leader_of(shard) for shard in set(shards)}
        if len({*leaders.values()}) == 1:
            self._ask(leaders[shards[0]], keys, versions).addCallback(_deliver, waiting)
            return
        # Each read waits only for its own groups.
        owners = [leaders[shard] for shard in shards]
        places: dict[LeaderClient | None, list[int]] = {leader: [] for leader in dict.fromkeys(owners)}
        reads: dict[LeaderClient | None, list[_Read]] = {leader: [] for leader in places}
        for place, leader in enumerate(owners):
            places[leader].append(place)
        results: list[Any] = [None] * len(keys)
        start = 0
        for done, end in waiting:
            own = {*owners[start:end]}
            read = _Read(done, start, end, len(own))
            for leader in own:
                reads[leader].append(read)
            start = end
        for leader, some in places.items():
            answer = self._ask(leader, [keys[place] for place in some], [versions[place] for place in some])
            answer.addCallback(_collect, some, reads[leader], results)

    def _ask(self, leader: LeaderClient | None, keys: list[str], versions: list[int]) -> Deferred[list[Any]]:
        if leader is None or not leader.leader_known or self._clerk.is_closed:
            return succeed([_FAILED] * len(keys))
        body = READS.encode(self._query(keys, versions))
        deadline = self._clock.seconds() + CALL_TIMEOUT_SECONDS

        def on_answer(answer: Any) -> Any:
            # The Clerk's calls would form no snapshot, and confirming them would count against the limit again.
            if type(answer) is Busy and answer.is_throttled and self._clock.seconds() < deadline:
                return leader.attempt(KV_READ, body, ATTEMPT_SECONDS).addCallback(on_answer)
            return _results_of(answer, len(keys))

        return leader.attempt(KV_READ, body, ATTEMPT_SECONDS).addCallback(on_answer)


def _collect(answer: list[Any], places: list[int], reads: list[_Read], results: list[Any]) -> None:
    for place, result in zip(places, answer, strict=True):
        results[place] = result
    for read in reads:
        read.groups_left -= 1
        if not read.groups_left:
            own = results[read.start : read.end]
            read.done.callback((None if _FAILED in own else own, read.is_snapshot))


def _deliver(results: list[Any], waiting: list[tuple[Deferred[Results], int]]) -> None:
    start = 0
    for done, end in waiting:
        own = results[start:end]
        done.callback((None if _FAILED in own else own, True))
        start = end


def _results_of(answer: Any, count: int) -> list[Any]:
    """Return the results in a response. Keys that a truncated response omits are marked as failed."""
    outcomes = answer.outcomes if type(answer) is Outcomes else ()
    results = [outcome.value if type(outcome) is Done else _FAILED for outcome in outcomes]
    return results + [_FAILED] * (count - len(results))
