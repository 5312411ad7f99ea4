"""Calls on many keys, and others that are made of the calls on one key.

The calls on many keys begin together, so each group gets them in one request.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any, Final, TypeVar

from twisted.internet.defer import Deferred, DeferredList, ensureDeferred, fail, succeed

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import AnyLease
from twisted_kv.client.calls.transactions import Put
from twisted_kv.entry import Entry
from twisted_kv.errors import KVError, WrongType, by_name
from twisted_kv.state_machine.operations import check_key
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import READ_STEP, Step, Transaction

T = TypeVar("T")

TOGETHER_MAX: Final = 1000
"""So many calls begin together; the next ones when these have ended."""
_ABSENT: Final[Any] = object()


class BulkCalls(KeyCalls):
    """These calls."""

    def get_many(self, keys: Iterable[str], *, timeout: float | None = None) -> Deferred[dict[str, Any]]:
        """Read many keys. Fires with a dict of those that exist.

        Each value is linearizable, but they are not of one moment. ``timeout``: for each thousand keys.
        """
        found = self._for_each(keys, lambda key: self.get(key, _ABSENT, timeout=timeout))
        return found.addCallback(lambda values: {key: values[key] for key in values if values[key] is not _ABSENT})

    def put_many(
        self,
        values: Mapping[str, Value],
        *,
        ttl: float | None = None,
        lease: AnyLease | None = None,
        timeout: float | None = None,
    ) -> Deferred[None]:
        """Store many values: ``put_many({"a": "1", "b": "2"})``. ``ttl`` and ``lease``: as for put.

        Each value is stored exactly once. If the call fails, some may be stored and others not. ``timeout``: for each
        thousand keys.
        """
        given: Any = values
        if not isinstance(given, Mapping):
            return fail(WrongType(f"put_many takes a mapping of keys to values, not {type(given).__name__}"))
        options: dict[str, Any] = {"ttl": ttl, "lease": lease, "timeout": timeout}
        return self._for_each(values, lambda key: self.put(key, values[key], **options)).addCallback(lambda _: None)

    def delete_many(self, keys: Iterable[str], *, timeout: float | None = None) -> Deferred[int]:
        """Delete many keys. Fires with the number of those that existed; fails as ``put_many``."""
        existed = self._for_each(keys, lambda key: self.delete(key, timeout=timeout))
        return existed.addCallback(lambda answers: sum(answers.values()))

    def exists(self, key: str, *, timeout: float | None = None) -> Deferred[bool]:
        """Fire with whether there is such a key, without reading its value; linearizable."""
        refused = check_key(key)
        if refused is not None:
            return fail(by_name(refused.error, refused.text))
        read = Transaction((), (Step(READ_STEP, str.__str__(key), lacks_values=True),))
        return self._read_steps(key, read, timeout).addCallback(lambda result: result.results[0] is not None)

    def touch(self, key: str, ttl: float | None, *, timeout: float | None = None) -> Deferred[bool]:
        """Let a key expire ``ttl`` seconds from now; None: never. Fires with False if there is no such key.

        The value is written again, so a watch returns a change. The key does not end with a lease any more.
        """

        def put_again(entry: Entry | None, left: float) -> Deferred[bool]:
            if entry is None:
                return succeed(False)
            return self._change_if(entry.revision, Put(key, entry.value, ttl), left).addCallback(lambda _: True)

        return ensureDeferred(self._change_entry(key, put_again, timeout))

    def _for_each(self, keys: Iterable[str], call: Callable[[str], Deferred[T]]) -> Deferred[dict[str, T]]:
        """Make a call for each key. Fires with the results by key when all have ended."""
        if isinstance(keys, str | bytes) or not isinstance(keys, Iterable):
            return fail(WrongType(f"keys are given as a list or another iterable, not {type(keys).__name__}"))
        return ensureDeferred(self._call_for_each(iter(dict.fromkeys(keys)), call))

    async def _call_for_each(self, keys: Iterable[str], call: Callable[[str], Deferred[T]]) -> dict[str, T]:
        results: dict[str, T] = {}
        while some := list(islice(keys, TOGETHER_MAX)):
            ended: Any = await DeferredList([call(key) for key in some], consumeErrors=True)
            errors = [result.value for succeeded, result in ended if not succeeded]
            if errors:
                # After an unknown outcome the program has more to do than after any other error.
                raise min(errors, key=lambda error: isinstance(error, KVError) and error.definite)
            results.update(zip(some, [result for _, result in ended], strict=True))
        return results
