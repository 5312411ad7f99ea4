"""Calls to one shard in their general form. Transactions, leases and etcd's interface are built on them."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.pending_calls import deadline_after
from twisted_kv.client.calls.range_reader import RangeReader
from twisted_kv.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import (
    TRANSACT,
    TRANSACTION_RESULTS,
    TRANSACTIONS,
    Transaction,
    TransactionResult,
)


class ShardCalls(ABC):
    """The calls. ``key`` is any key of the shard.

    Attributes:
        timeout: of calls for which none is given, in seconds.
    """

    timeout: float = CALL_TIMEOUT_SECONDS
    caller: str
    cluster: str
    _clock: IReactorTime
    _reader: RangeReader

    @abstractmethod
    def _begin(self, verb: str, key: str, value: Value | None, default: Any, timeout: float | None) -> Deferred[Any]:
        """Start a call on one key."""

    def _execute(self, key: str, transaction: Transaction, timeout: float | None = None) -> Deferred[TransactionResult]:
        """Execute a transaction."""
        done = self._begin(TRANSACT, key, TRANSACTIONS.encode(transaction), None, timeout)
        return done.addCallback(TRANSACTION_RESULTS.decode)

    def _read_steps(
        self, key: str, transaction: Transaction, timeout: float | None = None
    ) -> Deferred[TransactionResult]:
        """Execute a transaction that only reads; linearizable, without an entry in the log."""
        return ensureDeferred(self._read(key, TRANSACTIONS.encode(transaction), timeout))

    def _change_lease(self, key: str, change: LeaseChange, timeout: float | None = None) -> Deferred[int | bool | None]:
        """Grant, renew or revoke a lease in one shard."""
        return self._begin(CHANGE_LEASE, key, LEASE_CHANGES.encode(change), None, timeout)

    async def _read(self, key: str, transaction: bytes, timeout: float | None) -> TransactionResult:
        result = await self._reader.read_steps(key, transaction, deadline_after(self._clock, timeout, self.timeout))
        return TRANSACTION_RESULTS.decode(result)
