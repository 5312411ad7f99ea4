"""Reads keys and queues for the console, and retries or cancels failed jobs, with the logged-in user's permissions.

Keys arrive in Base64, because they can have 4,096 bytes and the header that carries the arguments has a size limit.
"""

import binascii
import re
from base64 import b64decode
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.client.calls.key_scans import KeyScan
from twisted_kv.client.calls.transactions import queue_prefix
from twisted_kv.client.clerk import Clerk
from twisted_kv.client.coordination.stored_queue import count_queues
from twisted_kv.common.constants import MIB
from twisted_kv.common.entry import Entry
from twisted_kv.errors import BadRequest, NotAuthorized
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.users import Users, missing_right_text, prefixes
from twisted_kv.web import failed_jobs

PAGE_KEYS: Final = 100
PAGE_BYTES: Final = 16 * MIB
"""A page ends after this many bytes of values, which are read to learn their sizes."""
TEXT_CHARACTERS_MAX: Final = 20_000
DATA_BYTES_MAX: Final = 4_096
QUEUES_MAX: Final = 100
FAILED_JOBS_MAX: Final = 20
READ_TIMEOUT_SECONDS: Final = 5.0

KeyFunctions = Mapping[str, Callable[..., Deferred[Any]]]


def key_functions(clerk: Clerk) -> KeyFunctions:
    """Return the calls that the console makes with the Clerk of a user."""
    return {
        "page": clerk.router.read_page,
        "entry": clerk.entry,
        "queues": lambda count_max, timeout: ensureDeferred(count_queues(clerk, count_max, timeout)),
        "failed": lambda *page, **options: ensureDeferred(failed_jobs.read_page(clerk, *page, **options)),
        "retry": lambda key, revision, timeout: ensureDeferred(failed_jobs.retry(clerk, key, revision, timeout)),
        "cancel": lambda key, revision, timeout: ensureDeferred(failed_jobs.cancel(clerk, key, revision, timeout)),
    }


async def read_keys(functions: KeyFunctions, users: Users, caller: str, asked: Mapping[str, Any]) -> dict[str, Any]:
    """Return a page of the keys with the prefix ``asked["prefix"]``, starting at ``asked["start"]``.

    Returns:
        ``keys``, with a dictionary for each key; ``next``, the next page's ``start``, or None at the end; and ``only``,
        the readable prefixes if the user may read only some of the keys.
    Raises:
        NotAuthorized: the user may read no key with this prefix.
    """
    prefix, start = _key(asked, "prefix"), _key(asked, "start")
    readable = readable_prefixes(users, caller, prefix)
    if not readable:
        raise NotAuthorized(missing_right_text(caller, "read keys with this prefix"))
    lines: list[dict[str, Any]] = []
    following = None
    size = 0
    for part in readable:
        scan = KeyScan("entries", part, start, None, False, None)
        while scan.request is not None and len(lines) < PAGE_KEYS and size < PAGE_BYTES:
            request = msgspec.structs.replace(scan.request, keys_max=PAGE_KEYS - len(lines))
            page = await functions["page"](request, timeout=READ_TIMEOUT_SECONDS)
            found = [_describe(Entry(*stored)) for _, stored in scan.take(page)]
            lines += found
            size += sum(line["size"] for line in found)
        if scan.request is not None:
            following = scan.request.bounds[0]
            break
    return {"keys": lines, "next": following, "only": [] if readable == [prefix] else readable}


async def read_value(functions: KeyFunctions, asked: Mapping[str, Any]) -> dict[str, Any]:
    """Return the value of ``asked["key"]``, or its beginning: ``size`` in bytes, and ``text`` or ``hex``.

    ``size`` is None if the key does not exist.
    """
    entry = await functions["entry"](_key(asked, "key"), timeout=READ_TIMEOUT_SECONDS)
    return {"size": None} if entry is None else _show_value(entry.value)


def _show_value(value: Value) -> dict[str, Any]:
    if isinstance(value, str):
        return {"size": size_of(value), "text": value[:TEXT_CHARACTERS_MAX], "is_cut": len(value) > TEXT_CHARACTERS_MAX}
    return {"size": len(value), "hex": value[:DATA_BYTES_MAX].hex(" "), "is_cut": len(value) > DATA_BYTES_MAX}


async def read_queues(functions: KeyFunctions) -> dict[str, Any]:
    """Return ``queues``, the name and the counts of the first queues that the user may read, and ``has_more``."""
    found = await functions["queues"](QUEUES_MAX + 1, timeout=READ_TIMEOUT_SECONDS)
    queues = [{"name": name, **msgspec.structs.asdict(counts)} for name, counts in found.items()]
    return {"queues": queues[:QUEUES_MAX], "has_more": len(queues) > QUEUES_MAX}


async def read_failed_jobs(
    functions: KeyFunctions, users: Users, caller: str, asked: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a page of the failed ``jobs`` of the queue ``asked["queue"]``, ``next`` and ``may_change``.

    ``asked["start"]`` is the previous page's ``next``, which is None at the end.
    """
    name = _key(asked, "queue")
    found = await functions["failed"](name, _key(asked, "start"), FAILED_JOBS_MAX + 1, timeout=READ_TIMEOUT_SECONDS)
    jobs = [
        msgspec.structs.asdict(job.facts)
        | {"id": job.id, "key": job.key, "revision": str(job.revision), "value": _show_value(job.value)}
        for job in found[:FAILED_JOBS_MAX]
        if job.value is not None
    ]
    following = found[-1].key if len(found) > FAILED_JOBS_MAX else None
    return {"jobs": jobs, "next": following, "may_change": users.may_write(caller, queue_prefix("queue", name))}


async def change_job(functions: KeyFunctions, asked: Mapping[str, Any]) -> dict[str, Any]:
    """Retry or cancel the failed job with this ``key`` and ``revision``, as ``asked["change"]`` says."""
    if (change := asked.get("change")) not in ("retry", "cancel"):
        raise BadRequest("the change of a job must be retry or cancel")
    if not isinstance(revision := asked.get("revision"), str) or not re.fullmatch("[1-9][0-9]{0,18}", revision):
        raise BadRequest("a job is changed only at the revision that was shown")
    if not await functions[change](_key(asked, "key"), int(revision), timeout=READ_TIMEOUT_SECONDS):
        raise BadRequest("this job was retried or removed after it was listed; nothing was changed")
    return {}


def readable_prefixes(users: Users, caller: str, prefix: str) -> list[str]:
    """Return the parts of ``prefix`` that the caller may read, as a sorted list of prefixes.

    >>> from twisted_kv.state_machine.users import User
    >>> users = Users(1, (User("bob", reads=("b/", "a/", "b/c/")),))
    >>> readable_prefixes(users, "user:bob", ""), readable_prefixes(users, "user:bob", "b/x")
    (['a/', 'b/'], ['b/x'])
    >>> readable_prefixes(users, "user:bob", "c"), readable_prefixes(users, "user:eve", "")
    ([], [])
    """
    user = users.find_user(caller)
    reads = () if user is None else user.reads
    if users.has_all_permissions(caller) or prefix.startswith(reads):
        return [prefix]
    return [*prefixes(read for read in reads if read.startswith(prefix))]


def _describe(entry: Entry) -> dict[str, Any]:
    return {
        "key": entry.key,
        "size": size_of(entry.value),
        "revision": entry.revision,
        "ttl": entry.ttl,
        # JavaScript has no integers above 53 bits.
        "lease": str(entry.lease) if entry.lease else None,
    }


def _key(asked: Mapping[str, Any], name: str) -> str:
    """Decode a key or key prefix from a request's Base64 argument. Return "" if the argument is missing."""
    encoded = asked.get(name) or ""
    try:
        return b64decode(encoded, validate=True).decode()
    except TypeError, ValueError, binascii.Error:
        raise BadRequest(f"{name} is not text in Base64") from None
