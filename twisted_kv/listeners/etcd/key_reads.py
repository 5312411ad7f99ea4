"""Batches the reads of single keys. Without that, each would be a request to the leader, and a round of heartbeats."""

from itertools import batched
from typing import Final

from twisted.internet.defer import Deferred, TimeoutError

from twisted_kv.common.entry import Entry
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.errors import KVError
from twisted_kv.listeners.etcd.ranges import Found
from twisted_kv.listeners.etcd.store import EtcdStore
from twisted_kv.state_machine.transactions import READ_STEP, Step

BATCH_KEYS_MAX: Final = 64
KEY_CHARACTERS_MAX: Final = 256
"""Longer keys are not batched, so that a batch fits into a read request."""
BATCH_SECONDS_MAX: Final = 0.5
"""After this time, the keys are read separately, because a transaction may have locked one of them."""

type KeyRead = tuple[str, Deferred[Found | None]]


class KeyReads:
    """Reads the keys that a caller asks for in one reactor iteration in one transaction."""

    def __init__(self, store: EtcdStore) -> None:
        self._store = store
        self._waiting: dict[str, list[KeyRead]] = {}
        self._timer = Timer(store.clock)

    async def read(self, caller: str, key: str) -> Found | None:
        """Read a key at the current revision. Return None if the caller must read it separately."""
        if len(key) > KEY_CHARACTERS_MAX:
            return None
        if not self._timer.is_running:
            self._timer.start(0, self._flush)
        found: Deferred[Found | None] = Deferred()
        self._waiting.setdefault(caller, []).append((key, found))
        return await found

    def _flush(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for caller, reads in waiting.items():
            for batch in batched(reads, BATCH_KEYS_MAX, strict=False):
                Deferred.fromCoroutine(self._read_batch(caller, batch))

    async def _read_batch(self, caller: str, batch: tuple[KeyRead, ...]) -> None:
        results: list[Found | Exception | None]
        reading = Deferred.fromCoroutine(self._store.read(caller, *[Step(READ_STEP, key) for key, _ in batch]))
        try:
            done = await reading.addTimeout(BATCH_SECONDS_MAX, self._store.clock)
            entries = [[Entry(*stored)] if stored else [] for stored in done.results]
            results = [Found(each, len(each), done.revision, done.revision) for each in entries]
        except Exception as error:
            # One key may be forbidden or locked, or the values may be too large together.
            results = [None if isinstance(error, KVError | TimeoutError) else error] * len(batch)
        for (_, found), result in zip(batch, results, strict=True):
            if found.called:  # cancelled
                continue
            if isinstance(result, Exception):
                found.errback(result)
            else:
                found.callback(result)
