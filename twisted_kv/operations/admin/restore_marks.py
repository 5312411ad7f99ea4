"""Marker keys (*marks*) that exist while a restore is writing, so that no scheduled backup captures a partial restore.

A single transaction puts a mark into every group, and a backup contains each transaction completely or not at all. A
backup's snapshots are therefore all from before the restore, or all from after its last write, or at least one of them
contains a mark.
"""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import count
from typing import Final

import msgspec
from twisted.internet.defer import CancelledError, ensureDeferred

from twisted_kv.client.calls.long_calls import silence_limit
from twisted_kv.client.clerk import Clerk
from twisted_kv.errors import Unavailable
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.growth import from_reserve
from twisted_kv.state_machine.operations import PUT
from twisted_kv.state_machine.quoting import quote
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction

MARK_PREFIX: Final = "unfinished-restore/"
is_mark: Final = re.compile(MARK_PREFIX + "[0-9a-f]{8}/[0-9]+").fullmatch
SEARCH_SECONDS: Final = 300.0
"""Before its first scan, a leader sorts all its keys. That takes seconds for each million."""


async def put_marks(clerk: Clerk, configuration: Configuration, prefixes: Sequence[str], timeout: float) -> None:
    """Write the marks for a restore of these prefixes."""
    owners, keys = configuration.shards, dict[int, str]()
    for key in (f"{_name_of(prefixes)}{number}" for number in count()):
        keys.setdefault(owners[shard_of(key, len(owners))], key)
        if keys.keys() == {*owners}:
            break
    text = msgspec.json.encode(prefixes)
    value = text.decode() if len(text) <= configuration.value_bytes_max else ""
    # Use the reserve, since the mistake that is being undone may have filled a group.
    transaction = Transaction(then=tuple([from_reserve(Step(PUT, each, value)) for each in keys.values()]))
    await clerk.router.send_transaction(key, transaction, TRANSACTIONS.encode(transaction), timeout)


async def find_marks(clerk: Clerk, timeout: float) -> dict[str, Value]:
    """Return all marks in the cluster.

    A restore calls this before it writes. A leader sorts all its keys for its first scan, which would take longer after
    the restored keys were added.
    """
    is_silent = False

    async def search() -> dict[str, Value]:
        found = clerk.items(MARK_PREFIX, timeout=max(timeout, SEARCH_SECONDS))
        return {key: value async for key, value in found if is_mark(key)}

    def give_up() -> None:
        nonlocal is_silent
        is_silent = True
        searching.cancel()

    shards = range(await clerk.router.count_shards(clerk.router.deadline_after(timeout)))
    searching = ensureDeferred(search())
    try:
        with silence_limit(clerk.router, shards, timeout, give_up):
            return await searching
    except CancelledError:
        if is_silent:
            raise Unavailable(f"a group has not responded for {timeout:g} s: see twisted-kv status") from None
        raise


async def delete_marks(clerk: Clerk, marks: Mapping[str, Value], prefixes: Sequence[str], timeout: float) -> list[str]:
    """Delete the marks of this restore, and of earlier restores whose prefixes this restore covers.

    Return a message for each other restore that is still unfinished.
    """
    others = {
        key: value
        for key, value in marks.items()
        if not (key.startswith(_name_of(prefixes)) or all(each.startswith((*prefixes,)) for each in _read(value)))
    }
    await clerk.delete_many([*marks.keys() - others.keys()], timeout=timeout)
    unfinished = await clerk.get_many(others, timeout=timeout)
    return [*{_unfinished_text(*mark): None for mark in unfinished.items()}]


def find_unfinished_restore(values: Mapping[str, Value]) -> str:
    """If these keys from a snapshot include a mark, return a message about the unfinished restore, or else ""."""
    marks = filter(is_mark, values) if MARK_PREFIX in "".join(values) else ()
    return next((_unfinished_text(key, values[key]) for key in marks), "")


def _name_of(prefixes: Sequence[str]) -> str:
    return f"{MARK_PREFIX}{sha256(msgspec.json.encode(prefixes)).hexdigest()[:8]}/"


def _read(value: Value) -> list[str]:
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(value, type=list[str])
    return [""]


def _unfinished_text(key: str, value: Value) -> str:
    scope = "" if (prefixes := _read(value)) == [""] else f" of {', '.join(map(quote, prefixes))}"
    return (
        f"no regular backup is taken while a restore{scope} is unfinished: let it end, or repeat it. To accept the "
        f"keys as they are, run twisted-kv delete --prefix {key.rpartition('/')[0]}/"
    )
