"""Remote functions for Perspective Broker scripts that use only Twisted. They take and return plain values.

Each call goes through a Clerk of this server, which finds the leader or the owner of the shard. The Clerk checks the
arguments. See docs/other-clients/perspective-broker.md.
"""

from collections.abc import AsyncIterable, Callable
from inspect import Signature, signature
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.plain_transactions import parse_transaction, plain_entry, plain_result
from twisted_kv.client.calls.transactions import Get, Transacted
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.controller_clerk import ControllerClerk
from twisted_kv.client.coordination.watched_changes import Change
from twisted_kv.client.coordination.watches import KeyWatch
from twisted_kv.common.constants import KIB, MIB
from twisted_kv.common.entry import Entry
from twisted_kv.errors import OutcomeUnknown, ValueTooLarge
from twisted_kv.state_machine.configuration import plain_configuration
from twisted_kv.state_machine.operations import OPERATION_NAMES
from twisted_kv.state_machine.rows import Value
from twisted_kv.transport.banana import EncodedList
from twisted_kv.transport.broker import LIMITS
from twisted_kv.transport.jelly import to_jelly

STRING_BYTES_MAX: Final = 640 * KIB
"""The longest string that Banana transmits."""
PAGE_ITEMS: Final = 1000
"""The default limit of ``items``, and the number of changes in an answer of ``watch``."""
WATCH_SECONDS: Final = 25.0
ITEM_BYTES: Final = 40
"""The maximum size of an encoded item, not counting its key and value."""
SETTLING_SECONDS: Final = 0.1
SETTLING_SECONDS_MAX: Final = 5.0
"""How long ``watch`` waits for a position if keys changed while they were being read."""

ScriptFunction = Callable[..., Any]
"""A remote function with the documented signature. It returns a plain value, or a Deferred for one."""


class AnswerLimits(NamedTuple):
    """The limits of one answer.

    Attributes:
        bytes_max: the size of its keys and values. Beyond LIMITS, the connection would be closed.
        step_keys: the number of keys that are encoded in one step, and therefore in one answer of ``watch``.
        items_max: the number of its keys. Banana has the same limit for a list, whose first item is its type.
    """

    bytes_max: int = LIMITS.unread_bytes_together - 1 * MIB
    step_keys: int = 10_000
    items_max: int = STRING_BYTES_MAX - 1


ANSWER_LIMITS: Final = AnswerLimits()


def group_functions(clerk: Clerk, limits: AnswerLimits = ANSWER_LIMITS) -> dict[str, ScriptFunction]:
    """Return the functions of a group server, except ``status``."""

    def get(key: str) -> Deferred[Any]:
        return clerk.get(key)

    def put(key: str, value: Value, if_revision: int | None = None, ttl: float | None = None) -> Deferred[None]:
        return clerk.put(key, value, ttl=ttl, if_revision=if_revision)

    def entry(key: str) -> Deferred[dict[str, Any] | None]:
        return clerk.entry(key).addCallback(plain_entry)

    def transact(transaction: dict[str, Any]) -> Deferred[dict[str, Any]]:
        when, then, otherwise = parse_transaction(transaction)

        def checked(done: Transacted) -> dict[str, Any]:
            if not all(isinstance(step, Get) for step in (then if done.succeeded else otherwise)):
                for entry in done.results:
                    if isinstance(entry, Entry):
                        _check_size(entry.value)
            return plain_result(done)

        return clerk.transact(when, then, otherwise).addCallback(checked)

    def items(prefix: str = "", start: str | None = None, limit: int | None = PAGE_ITEMS) -> Deferred[Any]:
        return ensureDeferred(_read_items(clerk.items(prefix, start=start, limit=limit), limits))

    def watch(prefix: str = "", after: str | None = None) -> Deferred[dict[str, Any]]:
        return ensureDeferred(_read_changes(clerk, prefix, after, limits))

    functions = {name: _operation(clerk, name) for name in OPERATION_NAMES.values()}
    return functions | {function.__name__: function for function in (get, put, entry, transact, items, watch)}


def _operation(clerk: Clerk, name: str) -> ScriptFunction:
    """Return the remote function for an operation.

    It takes the Clerk method's arguments in order, except the timeout.
    """
    parameters = [*signature(getattr(KeyCalls, name)).parameters.values()][1:]
    plain = [each.replace(kind=each.POSITIONAL_OR_KEYWORD) for each in parameters if each.name != "timeout"]

    def call(*args: Any, **named: Any) -> Deferred[Any]:
        given = Signature(plain).bind(*args, **named).arguments
        begun: Deferred[Any] = getattr(clerk, name)(**given)
        return begun.addCallback(_check_size)

    call.__signature__ = Signature(plain)  # type: ignore[attr-defined]
    return call


def controller_functions(clerk: ControllerClerk) -> dict[str, ScriptFunction]:
    """Return the functions of a controller server, except ``status``."""

    def join(groups: dict[int, list[str]]) -> Deferred[dict[str, Any]]:
        return clerk.join(groups).addCallback(plain_configuration)

    def leave(gids: list[int]) -> Deferred[dict[str, Any]]:
        return clerk.leave(gids).addCallback(plain_configuration)

    def move(shard: int, gid: int) -> Deferred[dict[str, Any]]:
        return clerk.move(shard, gid).addCallback(plain_configuration)

    def readdress(gid: int, endpoints: list[str]) -> Deferred[dict[str, Any]]:
        return clerk.readdress(gid, endpoints).addCallback(plain_configuration)

    def query(num: int = -1) -> Deferred[dict[str, Any]]:
        return clerk.query(num).addCallback(plain_configuration)

    return {name.__name__: name for name in (join, leave, move, readdress, query)}


async def _read_items(found: AsyncIterable[tuple[str, Value]], limits: AnswerLimits) -> list[list[Any]] | EncodedList:
    items: list[list[Any]] = []
    earlier, size = EncodedList(), 0
    async for key, value in found:
        size, count = size + _size(key) + _size(value) + ITEM_BYTES, earlier.count + len(items)
        if size > limits.bytes_max or count == limits.items_max:
            # A shorter page would look like the last one.
            limit = f"{limits.bytes_max} bytes" if size > limits.bytes_max else f"{limits.items_max} keys"
            raise ValueTooLarge(f"these items have more than {limit}, the limit for one answer: use limit={count}")
        if len(items) == limits.step_keys:
            earlier.extend([*map(to_jelly, items)])
            items.clear()
        items.append([key, value])
    if not earlier.count:
        return items
    earlier.extend([*map(to_jelly, items)])
    return earlier


async def _read_changes(clerk: Clerk, prefix: str, after: str | None, limits: AnswerLimits) -> dict[str, Any]:
    """Return the next changes. Without ``after``, return only the current position."""
    watch = clerk.watch(prefix, after=after)
    try:
        if not after:
            await watch.wait_until_started(WATCH_SECONDS)
        changes = [] if after is None else await _next_changes(watch, limits)
        return {"changes": changes, "position": watch.position}
    finally:
        watch.close()


async def _next_changes(watch: KeyWatch, limits: AnswerLimits) -> list[dict[str, Any]]:
    """Return the next changes of a watch, continuing until the watch has a position from which it can be resumed.

    A watch has no position while it reads the existing keys, so the next call would restart from the first key.

    Raises:
        ValueTooLarge: there are too many existing keys for one answer.
    """
    changes: list[dict[str, Any]] = []
    size = 0
    page = await watch.page(WATCH_SECONDS, PAGE_ITEMS)
    waited = 0.0
    while True:
        for number, change in enumerate(page):
            plain = plain_change(change)
            size += sum(_size(plain[name]) for name in ("key", "value", "previous") if plain.get(name) is not None)
            if size > limits.bytes_max or len(changes) == limits.step_keys:
                watch.give_back(reversed(page[number:]))
                if watch.position:
                    return changes
                raise ValueTooLarge(
                    "the present keys are too many for one answer: call watch without a position, read the keys with "
                    "items, then continue after the position"
                )
            changes.append(plain)
        if watch.position or not changes or waited >= SETTLING_SECONDS_MAX:
            return changes
        page = await watch.page(SETTLING_SECONDS, PAGE_ITEMS)
        waited += 0 if page else SETTLING_SECONDS


def plain_change(change: Change) -> dict[str, Any]:
    """Return a change as a dictionary with the keys key, value, revision, previous and resync.

    Values that cannot be transmitted are left out, because an error would keep a script from getting past this change.
    """
    plain = {name: getattr(change, name) for name in ("key", "value", "revision", "previous", "resync")}
    for name in ("value", "previous"):
        if plain[name] is not None and _size(plain[name]) > STRING_BYTES_MAX:
            del plain[name]
    return plain


def _size(value: Value) -> int:
    return len(value.encode()) if isinstance(value, str) else len(value)


def _check_size(value: Any) -> Any:
    """Return a value from a write's result unchanged, or raise OutcomeUnknown if it is too large to transmit.

    Otherwise the transport would raise ValueTooLarge, which says that nothing was written.
    """
    size = _size(value) if isinstance(value, str | bytes) else 0
    if size > STRING_BYTES_MAX:
        raise OutcomeUnknown(f"it took effect, but its result has a value of {size} bytes: use a Clerk for such values")
    return value
