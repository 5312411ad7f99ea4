"""Transactions as plain values, for the JSON files of ``twisted-kv txn`` and for scripts that use only Twisted.

{"when": [{"key": "a", "revision": 17}], "then": [{"put": "a", "value": "9"}], "otherwise": [{"get": "a"}]}
"""

import base64
from collections.abc import Mapping, Sequence
from typing import Any, Final

from twisted_kv.client.calls.transactions import (
    AnyStep,
    Append,
    Delete,
    Enqueue,
    Get,
    Increment,
    Is,
    Publish,
    Put,
    Transacted,
)
from twisted_kv.common.entry import Entry
from twisted_kv.errors import BadRequest

_PARTS: Final = ("when", "then", "otherwise")
_ENTRY_FIELDS: Final = ("key", "value", "revision", "created", "version", "ttl")
_FACTS: Final = ("revision", "created", "version", "value", "exists")
_STEPS: Final[Mapping[str, type[AnyStep | Enqueue]]] = {
    "put": Put,
    "append": Append,
    "delete": Delete,
    "increment": Increment,
    "get": Get,
    "enqueue": Enqueue,
    "publish": Publish,
}


def parse_transaction(plain: Any) -> tuple[list[Is], list[AnyStep | Enqueue], list[AnyStep | Enqueue]]:
    """Convert a transaction given as dicts and lists into the three arguments of ``Clerk.transact``.

    Raises:
        BadRequest: the transaction is invalid. The message names the invalid part.
    """
    expected = f"a transaction is an object with {', '.join(_PARTS)}"
    if not isinstance(plain, Mapping):
        raise BadRequest(expected)
    if unknown := plain.keys() - set(_PARTS):
        raise BadRequest(f"{expected}; it cannot have {min(map(str, unknown))!r}")
    when, then, otherwise = (_list(plain.get(part, ()), part) for part in _PARTS)
    return (
        [_condition(part, f"when[{number}]") for number, part in enumerate(when)],
        [_step(part, f"then[{number}]") for number, part in enumerate(then)],
        [_step(part, f"otherwise[{number}]") for number, part in enumerate(otherwise)],
    )


def plain_result(done: Transacted) -> dict[str, Any]:
    """Return a transaction's result as a dictionary. Entries also become dictionaries."""
    results = [plain_entry(result) if isinstance(result, Entry) else result for result in done.results]
    return {"succeeded": done.succeeded, "results": results, "revision": done.revision}


def plain_entry(entry: Entry | None) -> dict[str, Any] | None:
    """Return an entry as a dictionary with the keys key, value, revision, created, version and ttl."""
    return None if entry is None else {name: getattr(entry, name) for name in _ENTRY_FIELDS}


def _list(parts: Any, name: str) -> Sequence[Any]:
    if not isinstance(parts, list | tuple) or not all(isinstance(part, Mapping) for part in parts):
        raise BadRequest(f"{name} is a list of objects")
    return parts


def _condition(part: Mapping[str, Any], location: str) -> Is:
    facts = _with_value(part, location)
    _check_fields(facts, {"key"}, set(_FACTS), location)
    return Is(**facts)


def _step(part: Mapping[str, Any], location: str) -> AnyStep | Enqueue:
    names = [name for name in _STEPS if name in part]
    if len(names) != 1:
        raise BadRequest(f"{location} needs one of {', '.join(_STEPS)}, with a key")
    if "key" in part:
        raise BadRequest(f"{location} cannot have 'key': {names[0]} has it")
    kind = _STEPS[names[0]]
    fields = _with_value({"key": part[names[0]]} | {name: part[name] for name in part if name != names[0]}, location)
    needed = {"key", "value"} if kind in (Put, Append, Enqueue, Publish) else {"key"}
    optional = {Increment: {"by", "ttl"}, Put: {"ttl"}, Publish: {"keep"}, Enqueue: {"delay", "id", "priority"}}.get(
        kind, set()
    )
    _check_fields(fields, needed, optional, location)
    return kind(fields.pop("key"), **fields)


def _with_value(part: Mapping[str, Any], location: str) -> dict[str, Any]:
    """Return a copy of a condition or step in which ``value_base64`` is decoded into a bytes ``value``."""
    fields = dict(part)
    if "value_base64" in fields:
        if "value" in fields:
            raise BadRequest(f"{location} has both value and value_base64")
        try:
            fields["value"] = base64.b64decode(fields.pop("value_base64"), validate=True)
        except ValueError, TypeError:
            raise BadRequest(f"{location}: value_base64 is not base64") from None
    return fields


def _check_fields(fields: Mapping[str, Any], needed: set[str], optional: set[str], location: str) -> None:
    if missing := needed - fields.keys():
        raise BadRequest(f"{location} has no {min(missing)}")
    if unknown := fields.keys() - needed - optional:
        raise BadRequest(f"{location} cannot have {min(map(str, unknown))!r}")
    if not isinstance(fields["key"], str):
        raise BadRequest(f"{location}: a key is text")
