"""Executes requests whose results are too large for a transaction, such as a large deletion with ``prev_kv``.

The transaction is executed without these results, which are then read from the history. Each step saw the keys as they
were before the transaction, plus the changes of the preceding steps.
"""

from bisect import bisect_left
from collections.abc import Iterator
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import astuple, replace

from twisted_kv.errors import KVError, Reason, ValueTooLarge, reason_of
from twisted_kv.listeners.etcd.errors import UNKNOWN, EtcdError
from twisted_kv.listeners.etcd.operations import ALL_KEYS, EtcdOperation
from twisted_kv.listeners.etcd.ranges import read_pages
from twisted_kv.listeners.etcd.store import EtcdStore
from twisted_kv.state_machine.commands import ReadAt
from twisted_kv.state_machine.operations import DELETE, PUT
from twisted_kv.state_machine.transactions import READ_STEP, Step, Transaction, TransactionResult

_KEY: Final = attrgetter("key")


async def execute(store: EtcdStore, caller: str, operation: EtcdOperation) -> TransactionResult:
    """Execute an operation, whatever the size of its results."""
    try:
        return await store.execute(caller, operation)
    except ValueTooLarge as error:
        if reason_of(error) is not Reason.RESULTS_TOO_LARGE:
            raise
    done = await store.execute(caller, operation._replace(step=_without_entries(operation.step)))
    executed = _executed(operation.transaction, astuple(done))
    has_changed = any(step.verb == PUT or (step.verb == DELETE and result) for step, result in executed)
    reader = _ResultReader(store, caller, done.revision - has_changed, done.revision)
    try:
        return TransactionResult(*await reader.complete(operation.transaction, astuple(done)))
    except (KVError, EtcdError) as error:
        if has_changed:
            # Clients do not retry after this code.
            text = f"etcdserver: the request was executed, but its results could not be read: {error.text}"
            raise EtcdError(UNKNOWN, text) from error
        raise


class _ResultReader:
    """Reconstructs the results of a transaction's steps from the history, in step order.

    Args:
        before, after: the revisions around the transaction.
    """

    def __init__(self, store: EtcdStore, caller: str, before: int, after: int) -> None:
        self._store = store
        self._caller = caller
        self._before = before
        self._after = after
        self._writes: list[Step] = []

    async def complete(self, transaction: Transaction, done: Any) -> tuple[bool, tuple[Any, ...], int]:
        """Return a transaction result's fields, with the omitted entries filled in."""
        succeeded, results, revision = done
        steps = zip(transaction.then if succeeded else transaction.otherwise, results, strict=True)
        return succeeded, tuple([await self._complete_step(step, result) for step, result in steps]), revision

    async def _complete_step(self, step: Step, result: Any) -> Any:
        if step.steps is not None:
            return await self.complete(step.steps, result)
        if step.verb == READ_STEP or step.tells_old:
            count, entries = await self._seen_by(step)
            result = next(iter(entries), None) if step.end is None else entries if step.tells_old else (count, entries)
        if step.verb != READ_STEP:
            self._writes.append(step)
        return result

    async def _seen_by(self, step: Step) -> tuple[int, list[Any]]:
        """Return the number of keys in a step's range, and the entries that the step returns."""
        start, end = _bounds(step)
        writes = [write for write in self._writes if write.key < end and start < _bounds(write)[1]]
        keys_max = ALL_KEYS if writes or step.keys_max is None else step.keys_max
        query = ReadAt(start, end, self._before, keys_max, lacks_values=step.lacks_values)
        found = await read_pages(self._store, self._caller, query)
        entries = found.entries
        for write in writes:
            first, last = _bounds(write)
            put = ReadAt(first, last, self._after, 1)
            written = (await read_pages(self._store, self._caller, put)).entries if write.verb == PUT else []
            entries[bisect_left(entries, first, key=_KEY) : bisect_left(entries, last, key=_KEY)] = written
        count = len(entries) if writes else found.total
        if step.keys_max is not None:
            del entries[step.keys_max :]
        return count, entries


def _without_entries(step: Step) -> Step:
    if step.steps is not None:
        then, otherwise = (tuple(map(_without_entries, steps)) for steps in (step.steps.then, step.steps.otherwise))
        return replace(step, steps=Transaction(step.steps.when, then, otherwise))
    if step.verb == READ_STEP:
        return Step(READ_STEP, step.key, end=_bounds(step)[1], keys_max=0)
    return replace(step, tells_old=False)


def _executed(transaction: Transaction, done: Any) -> Iterator[tuple[Step, Any]]:
    """Yield the steps that were executed, with their results."""
    succeeded, results, _ = done
    for step, result in zip(transaction.then if succeeded else transaction.otherwise, results, strict=True):
        yield from [(step, result)] if step.steps is None else _executed(step.steps, result)


def _bounds(step: Step) -> tuple[str, str]:
    return step.key, f"{step.key}\0" if step.end is None else step.end
