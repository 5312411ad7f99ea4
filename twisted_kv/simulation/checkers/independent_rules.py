"""Reimplements sharding, operations and permissions, independently of the code that the simulator checks."""

import hashlib
import re
import zlib
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any, Final

from twisted_kv.simulation.checkers.linearizability import fnv1a
from twisted_kv.state_machine.bulk_writes import BULK_WRITES
from twisted_kv.state_machine.commands import Done, ErrorOutcome, Operation
from twisted_kv.state_machine.transactions import TRANSACTIONS, Transaction
from twisted_kv.state_machine.users import Users

Part = tuple[str, str, str | None]
"""The verb and key of one part of an operation, and the exclusive end key if it covers a range."""

_LOWEST, _HIGHEST = -(2**63), 2**63 - 1

RIGHTS: Final = {"r": "r", **dict.fromkeys("padle", "w"), **dict.fromkeys("hijz", "rw")}
"""The permissions that each verb needs: read, write or both. The verb "r" stands for every read."""
ENDS_TTL: Final = "pd"
"""The operations that clear a key's expiry."""


def shard_of_key(key: str, shards: int) -> int:
    """Return a key's shard.

    The shard depends on the text between the first "{" and the next "}", or on the whole key if there is no such text.

    >>> shard_of_key("{a}b", 7) == shard_of_key("a", 7), shard_of_key("{}b", 7) == shard_of_key("{}c", 7)
    (True, False)
    """
    tag, closing, _ = key.partition("{")[2].partition("}")
    return zlib.crc32((tag if tag and closing else key).encode()) % shards


def has_all_permissions(users: Users, caller: str) -> bool:
    """Whether this caller is an administrator, an admin user, or a caller in a cluster without users."""
    kind, _, name = caller.partition(":")
    return kind in ("", "admin") or (kind == "user" and any(user.admin for user in users.users if user.name == name))


def is_permitted(users: Users, caller: str, verb: str, key: str, end: str | None = None) -> bool:
    """Return whether a caller may execute an operation. ``verb`` is the operation's letter in ``RIGHTS``.

    If ``end`` is given, the operation covers the keys from ``key`` up to but excluding ``end``.

    >>> from twisted_kv.state_machine.users import User
    >>> bob = Users(1, (User("bob", reads=("a",), writes=("a/",)),))
    >>> requests = (("r", "ab"), ("p", "ab"), ("p", "a/"), ("h", "a/"), ("r", "ba"), ("r", "a", "b"), ("r", "a", "b0"))
    >>> [is_permitted(bob, "user:bob", *request) for request in requests]
    [True, False, True, True, False, True, False]
    """
    rights = RIGHTS[verb]
    if has_all_permissions(users, caller):
        return True
    kind, _, name = caller.partition(":")
    for user in users.users if kind == "user" else ():
        if user.name == name:
            prefixes = {"r": user.reads, "w": user.writes}
            return all(_covers(prefixes[right], key, end) for right in rights)
    return False


def may_execute(users: Users, caller: str, operation: Operation) -> bool:
    """Return whether a caller may execute every part of a logged operation."""
    return all(is_permitted(users, caller, *part) for part in parts_of(operation))


def _covers(prefixes: Iterable[str], start: str, end: str | None) -> bool:
    """Return whether any one of the prefixes covers the whole range by itself."""
    for prefix in prefixes:
        if start[: len(prefix)] != prefix:
            continue
        if end is None or end <= start or end[: len(prefix)] == prefix:
            return True
        if end == prefix[:-1] + chr(ord(prefix[-1]) + 1):
            return True
    return False


def parts_of(operation: Operation) -> Iterator[Part]:
    """Yield the (verb, key, end) of each key access in an operation. Reads and conditions have the verb "r"."""
    if operation.verb in ("t", "x"):
        yield from _parts_of_transaction(TRANSACTIONS.decode(operation.value))
    elif operation.verb == "b":
        for key, value in BULK_WRITES.decode(operation.value).values.items():
            yield "d" if value is None else "p", key, None
    elif operation.verb == "j":  # the key is the prefix of a queue, which ends with a slash
        yield "j", operation.key, operation.key[:-1] + "0"
    else:
        yield operation.verb, operation.key, None


def _parts_of_transaction(transaction: Transaction) -> Iterator[Part]:
    for condition in transaction.when:
        yield "r", condition.key, condition.end
    for step in (*transaction.then, *transaction.otherwise):
        if step.steps is not None:
            yield from _parts_of_transaction(step.steps)
        elif step.verb == "g":
            yield "r", step.key, step.end
        elif step.verb != "q":
            yield "h" if step.tells_old else step.verb, step.key, step.end


def is_refused_as_full(outcome: object) -> bool:
    """Return whether an outcome is the error with which a full group rejects a write."""
    return isinstance(outcome, ErrorOutcome) and outcome.error == "Unavailable" and " is full" in outcome.text


def room_needed(key: str, value: Any, has_reserve: bool) -> int:
    """Return the size that a full group counts for a key with this value. None means that the key is missing.

    >>> room_needed("ab", "é", True), room_needed("lock/{a}/1", "", True), room_needed("queue/{a}/value/1", "", True)
    (260, 0, 273)
    """
    kind, _, rest = key.partition("/{")
    is_job = kind == "queue" and rest.partition("}")[2].startswith("/value/")
    is_spared = has_reserve and rest and kind in ("lock", "semaphore", "election", "once", "queue") and not is_job
    is_spared = is_spared or (has_reserve and kind == "topic" and ("}/consumers/" in rest or "}/claims/" in rest))
    return 0 if value is None or is_spared else 256 + len(key.encode()) + len(_to_bytes(value))


def job_of_key(key: str) -> str:
    """Return the queue's prefix and the name of the job to which a key belongs, or "".

    >>> job_of_key("queue/{a}/failed/id/1"), job_of_key("queue/{a}/value/1"), job_of_key("queue/{a}/id/1")
    ('queue/{a}/1', 'queue/{a}/1', '')
    """
    queue, _, rest = key.partition("}/")
    kind, *names = rest.split("/")
    segments = dict.fromkeys(("value", "waiting", "running", "worker", "delayed", "failed-value"), 1) | {"failed": 2}
    return f"{queue}}}/{names[-1]}" if queue.startswith("queue/{") and segments.get(kind) == len(names) else ""


def job_priority(name: str) -> int:
    """Return the priority of a job: the lowest one whose prefix does not sort after the name.

    >>> job_priority("0.095t1"), job_priority("t1-0.095"), job_priority("u.200t1")
    (5, 0, -100)
    """
    if "0/" <= name < "u.101":
        return 0
    letter, priorities = ("0", range(1, 100)) if name < "0/" else ("u", range(-100, 0))
    return next((each for each in priorities if name >= f"{letter}.{100 - each:03}"), 100)


def execute(old: Any, verb: str, value: Any, value_bytes_max: int) -> tuple[Any, Done | ErrorOutcome]:
    """Return the value after an operation, and its outcome."""
    match verb:
        case "p":
            return value, Done()
        case "a" if old is None:
            return value, Done()
        case "a" if type(old) is not type(value):
            return old, ErrorOutcome("WrongType", "")
        case "a":
            new = old + value
            return (new, Done()) if len(_to_bytes(new)) <= value_bytes_max else (old, ErrorOutcome("ValueTooLarge", ""))
        case "d":
            return None, Done(old is not None)
        case "h":
            return fnv1a(_to_bytes(old) + _to_bytes(value)), Done("" if old is None else old)
        case "i":
            return _add(old, int(value))
        case "z":
            return _edit(old, value, value_bytes_max)
    raise AssertionError(f"the rules of the simulator do not contain the operation {verb!r}")


def _add(old: Any, added: int) -> tuple[Any, Done | ErrorOutcome]:
    if old is not None and (not isinstance(old, str) or not re.fullmatch("-?[0-9]{1,20}", old) or len(old) > 20):
        return old, ErrorOutcome("WrongType", "")
    number = int(old or 0)
    if not _LOWEST <= number <= _HIGHEST:
        return old, ErrorOutcome("WrongType", "")
    total = number + added
    return (str(total), Done(str(total))) if _LOWEST <= total <= _HIGHEST else (old, ErrorOutcome("BadRequest", ""))


def _edit(old: Any, edit: Any, value_bytes_max: int) -> tuple[Any, Done | ErrorOutcome]:
    if isinstance(old, bytes) and isinstance(edit, bytes) and edit[:16] == hashlib.sha256(old).digest()[:16]:
        with suppress(zlib.error):
            new = (stream := zlib.decompressobj(-15, old)).decompress(edit[16:])
            if stream.eof and len(new) - len(old) <= len(edit) and max(len(old), len(new)) <= 32_768:
                return (new, Done()) if len(new) <= value_bytes_max else (old, ErrorOutcome("ValueTooLarge", ""))
    return old, ErrorOutcome("Conflict", "")


def _to_bytes(value: Any) -> bytes:
    return value.encode() if isinstance(value, str) else value or b""
