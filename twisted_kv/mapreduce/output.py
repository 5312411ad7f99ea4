"""Writes a job's results: locks the output prefix, collects the results in a temporary file, and replaces the keys.

Only the driver writes, and only when it has all results. The lock has a key in each shard, and each batch of writes is
a transaction on the condition that this key is still the driver's. So a batch can be repeated, and has no effect after
its job has ended or has lost the lock.

A job replaces only the results of earlier jobs, unless it is told to replace everything. Before its first write, it
stores a hash of each result's key under ``{written}``, and after its last one it deletes the hashes of earlier jobs.
"""

import sqlite3
import sys
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager
from hashlib import blake2b
from itertools import batched, count, islice
from typing import Final, NamedTuple

from twisted_kv.blocking import Clerk, Lease
from twisted_kv.client.calls.transactions import Delete, Is, Put, Transacted
from twisted_kv.common.constants import KIB
from twisted_kv.errors import BadRequest, GroupFull, KVError, LeaseLost, NotAuthorized, OutcomeUnknown, Unavailable
from twisted_kv.operations.cluster_status.number_ranges import counted
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.rows import Value

JOBS_PREFIX: Final = "mapreduce/"
BATCH_STEPS_MAX: Final = 128
BATCH_BYTES_MAX: Final = 256 * KIB
"""The size limit of a batch of writes. A single larger value gets its own batch."""
BATCHES_IN_FLIGHT_MAX: Final = 16
REPEAT_SECONDS: Final = 0.1
HASH_BYTES: Final = 8
EXAMPLES_MAX: Final = 3


class Replaced(NamedTuple):
    """The result of a MapReduce job.

    Attributes:
        written: the number of keys now under ``into``.
        deleted: the number of old keys under ``into`` that were deleted because the job did not write them again.
    """

    written: int
    deleted: int


class ShardWrites(NamedTuple):
    """Writes to the keys of one shard."""

    shard: int
    steps: Sequence[Put | Delete]


def check_prefixes(source: str, into: str) -> None:
    """Raise BadRequest if a job with these prefixes would read or delete unintended keys."""
    for name, prefix in (("source", source), ("into", into)):
        if not isinstance(prefix, str):
            raise BadRequest(f"{name} is a prefix of keys, which are text, not {type(prefix).__name__}")
        if _overlap(prefix, JOBS_PREFIX):
            raise BadRequest(f"{name} {prefix!r} overlaps {JOBS_PREFIX!r}, where jobs keep their locks")
    if _overlap(source, into):
        raise BadRequest(f"source {source!r} and into {into!r} overlap: neither may begin with the other")
    if into[-1].isalnum():
        raise BadRequest(f"into {into!r} would also delete keys such as {into + 's'!r}: end it with a separator like /")


@contextmanager
def open_output(
    clerk: Clerk, into: str, shards: int, ttl: float, replaces_all: bool = False, value_bytes_max: int = BATCH_BYTES_MAX
) -> Iterator[Output]:
    """Hold the lock on a prefix. It expires ``ttl`` seconds after this process dies.

    Raises:
        Unavailable: another job writes into this prefix, or into one that overlaps it.
        NotAuthorized: the user lacks a permission.
        BadRequest: the prefix has keys that no job has written, and ``replaces_all`` is False.
    """
    # SQLite keeps an unnamed database in an already deleted file, so nothing can be left behind.
    with clerk.lease(ttl) as lease, closing(sqlite3.connect("")) as results:
        output = Output(clerk, into, shards, lease, results, replaces_all, value_bytes_max)
        output.lock()
        if not replaces_all:  # fail before the work is done
            output.read_former_keys()
        yield output


class Output:
    """The keys with the prefix ``into``, and the results that will replace them."""

    def __init__(
        self,
        clerk: Clerk,
        into: str,
        shards: int,
        lease: Lease,
        results: sqlite3.Connection,
        replaces_all: bool,
        value_bytes_max: int,
    ) -> None:
        self._replaces_all = replaces_all
        self._hashes_per_value = max(1, min(value_bytes_max, BATCH_BYTES_MAX) // HASH_BYTES)
        self._clerk = clerk
        self._into = into
        self._shards = shards
        self._lease = lease
        self._job = uuid.uuid4().hex
        # A brace would decide the shard of all these keys.
        self._prefix = JOBS_PREFIX + into.replace("{", "%7B")
        self._locks = _key_in_each_shard(self._prefix, shards)
        self._written = self._prefix + "{written}/"
        self._results = results
        # A key without a value is to be deleted.
        results.execute("CREATE TABLE results (shard INTEGER, key TEXT, value BLOB, PRIMARY KEY (shard, key))")
        results.execute("CREATE TABLE former (key TEXT, hash BLOB)")
        results.execute("CREATE TABLE written (hash BLOB)")

    def lock(self) -> None:
        """Check the user's permissions, and take the lock."""
        for prefix in (self._into, self._prefix):
            try:
                # The conditions never hold.
                self._clerk.transact([Is(prefix, exists=True), Is(prefix, exists=False)], [Delete(prefix)])
            except NotAuthorized as error:
                raise NotAuthorized(f"a job needs the rights to read and write {prefix!r}: {error.text}") from None
        # If jobs start simultaneously, the first key decides which one continues.
        for keys in (self._locks[:1], self._locks[1:]):
            taking = [
                self._clerk.futures.transact([Is(key, exists=False)], [Put(key, self._job, lease=self._lease)])
                for key in keys
            ]
            if not all(each.result().succeeded for each in taking):
                raise _busy(self._prefix)
        for key in self._clerk.keys(JOBS_PREFIX):
            prefix, _, tag = key.partition("{")
            if tag.startswith("lock") and prefix != self._prefix and _overlap(prefix, self._prefix):
                raise _busy(prefix)

    def read_former_keys(self) -> None:
        """List the keys under ``into``. Raise BadRequest if any of them may not be replaced."""
        self._results.executescript("DELETE FROM former; DELETE FROM written")
        keys = self._clerk.keys(self._into, timeout=self._lease.ttl)
        self._results.executemany("INSERT INTO former VALUES (?, ?)", ((key, _hash(key)) for key in keys))
        if self._replaces_all:
            return
        for _, value in self._clerk.items(self._written, timeout=self._lease.ttl):
            hashes = [(value[start : start + HASH_BYTES],) for start in range(0, len(value), HASH_BYTES)]
            self._results.executemany("INSERT INTO written VALUES (?)", hashes)
        foreign = (key for (key,) in self._results.execute("SELECT key FROM former WHERE hash NOT IN written"))
        if examples := [*islice(foreign, EXAMPLES_MAX)]:
            number = len(examples) + sum(1 for _ in foreign)
            raise BadRequest(
                f"{self._into!r} has {counted(number, 'key')} that no job is known to have written, such as "
                f"{', '.join(map(repr, examples))}; nothing was changed. Choose another prefix, or use --replace "
                "(replace=True) to delete or overwrite all its keys"
            )

    def add(self, results: Iterable[tuple[str, Value]]) -> None:
        """Add keys and values to the results."""
        self._insert("INSERT", results)

    def replace(self, on_progress: Callable[[int, int], object]) -> Replaced:
        """Write the results, and delete all other keys under ``into``.

        Once writing has started, a single Ctrl-C is deferred until it has finished.

        Args:
            on_progress: called with the number of keys done, and the total.
        Raises:
            BadRequest: another program has meanwhile added keys under ``into``.
            LeaseLost: the lock was lost before the first write.
            OutcomeUnknown: some keys may be replaced and others not.
        """
        written = self.count()
        self.read_former_keys()
        shard = shard_of(self._written, self._shards)
        outdated = [*self._clerk.keys(self._written, timeout=self._lease.ttl)]
        self._write(ShardWrites(shard, [put]) for put in self._hashes())
        self._insert("INSERT OR IGNORE", self._results.execute("SELECT key, NULL FROM former"))
        total = self.count()
        done, has_begun = 0, False

        def on_written(keys: int) -> None:
            nonlocal done
            done += keys
            on_progress(done, total)

        def finish() -> None:
            nonlocal has_begun
            self._write([self._state("writing")])
            has_begun = True
            self._write(self._batches(skipped=done), on_written)
            self._write(ShardWrites(shard, [Delete(key)]) for key in outdated)
            self._write([self._state("complete")])

        try:
            try:
                finish()
            except KeyboardInterrupt:
                sys.stderr.write(f"finishing the writes to {self._into!r}; interrupt again to leave it incomplete\n")
                finish()
                raise
        except (KVError, sqlite3.Error) as error:
            if not has_begun:
                raise
            raise OutcomeUnknown(f"{self._into!r} may be replaced in part: {error}; run the job again") from None
        return Replaced(written, total - written)

    def _insert(self, verb: str, items: Iterable[tuple[str, Value | None]]) -> None:
        rows = ((shard_of(key, self._shards), key, value) for key, value in items)
        self._results.executemany(f"{verb} INTO results VALUES (?, ?, ?)", rows)

    def count(self) -> int:
        """Return the number of keys that were added."""
        return int(self._results.execute("SELECT count(*) FROM results").fetchone()[0])

    def _hashes(self) -> Iterator[Put]:
        """Yield the writes that record the keys of the results."""
        hashes = (_hash(key) for (key,) in self._results.execute("SELECT key FROM results"))
        for number, some in enumerate(batched(hashes, self._hashes_per_value, strict=False)):
            yield Put(f"{self._written}{self._job}/{number}", b"".join(some))

    def _state(self, state: str) -> ShardWrites:
        key = self._prefix + "{state}"
        return ShardWrites(shard_of(key, self._shards), [Put(key, state)])

    def _batches(self, skipped: int) -> Iterator[ShardWrites]:
        """Yield all writes but the first ``skipped`` ones."""
        steps: list[Put | Delete] = []
        current = size = 0
        rows = self._results.execute("SELECT * FROM results ORDER BY shard, key LIMIT -1 OFFSET ?", (skipped,))
        for shard, key, value in rows:
            more = len(key) + len(value or "")
            if steps and (shard != current or len(steps) == BATCH_STEPS_MAX or size + more > BATCH_BYTES_MAX):
                yield ShardWrites(current, steps)
                steps, size = [], 0
            steps.append(Delete(key) if value is None else Put(key, value))
            current, size = shard, size + more
        if steps:
            yield ShardWrites(current, steps)

    def _write(self, batches: Iterable[ShardWrites], on_written: Callable[[int], object] = lambda _: None) -> None:
        """Write batches, several at a time. ``on_written`` gets the length of each, in their order."""
        in_flight: deque[tuple[ShardWrites, Future[Transacted]]] = deque()
        for batch in batches:
            in_flight.append((batch, self._send(batch)))
            if len(in_flight) == BATCHES_IN_FLIGHT_MAX:
                on_written(self._wait(*in_flight.popleft()))
        while in_flight:
            on_written(self._wait(*in_flight.popleft()))

    def _send(self, batch: ShardWrites) -> Future[Transacted]:
        if self._lease.is_lost:
            raise self._lost()
        return self._clerk.futures.transact([Is(self._locks[batch.shard], value=self._job)], batch.steps)

    def _wait(self, batch: ShardWrites, sent: Future[Transacted]) -> int:
        """Retry a batch until it is written or the lock is lost. Return its length."""
        while isinstance(error := sent.exception(), KVError) and (error.retryable or not error.definite):
            if isinstance(error, GroupFull):  # the job would wait until an administrator makes room
                raise error
            self._lease.lost.wait(REPEAT_SECONDS)
            sent = self._send(batch)
        if not sent.result().succeeded:
            raise self._lost()
        return len(batch.steps)

    def _lost(self) -> LeaseLost:
        return LeaseLost(
            f"the job has lost its lock: the store or this program did not answer for {self._lease.ttl:g} s, "
            f"or the keys {self._prefix + '{lock…}'!r} were deleted"
        )


def _hash(key: str) -> bytes:
    return blake2b(key.encode(), digest_size=HASH_BYTES).digest()


def _overlap(prefix: str, other: str) -> bool:
    return prefix.startswith(other) or other.startswith(prefix)


def _busy(prefix: str) -> Unavailable:
    into = prefix.removeprefix(JOBS_PREFIX).replace("%7B", "{")
    return Unavailable(f"another job writes into {into!r}, or was killed a moment ago: wait, then try again")


def _key_in_each_shard(prefix: str, shards: int) -> list[str]:
    """Return one key with this prefix in each shard, indexed by shard. Together they form the output lock.

    >>> [shard_of(key, 3) for key in _key_in_each_shard("mapreduce/count/", 3)]
    [0, 1, 2]
    """
    found: dict[int, str] = {}
    numbers = count()
    while len(found) < shards:
        key = f"{prefix}{{lock{next(numbers)}}}"
        found.setdefault(shard_of(key, shards), key)
    return [found[shard] for shard in range(shards)]
