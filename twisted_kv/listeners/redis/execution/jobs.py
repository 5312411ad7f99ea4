"""Commands as functions of a view, and the loop that runs several of them and reads what they need."""

import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Sequence
from functools import partial
from types import CoroutineType
from typing import Any, Final, NamedTuple

from twisted_kv.listeners.redis.execution.view import BATCH_KEYS, View
from twisted_kv.listeners.redis.replies import NO_ARRAY, RedisError, Reply, Shaped
from twisted_kv.listeners.redis.settings import RedisSettings
from twisted_kv.state_machine.redis_values.tree import NotRead

NO_KEY: Final = slice(0, 0, 1)
ONE_KEY: Final = slice(0, 1, 1)
TWO_KEYS: Final = slice(0, 2, 1)
ALL_KEYS: Final = slice(0, None, 1)
ALL_BUT_LAST: Final = slice(0, -1, 1)
PAIRS: Final = slice(0, None, 2)
WORK_MAX: Final = 2000
"""A command that handles more members runs in a thread, so that the reactor can send heartbeats meanwhile."""


class NeedsThread(Exception):
    """Raised if a command has too much work to run in the reactor. As with NotRead, the view is still unchanged."""


class _Allowance(threading.local):
    """The number of members that the running command can still handle. Only ``run_all`` and ``try_all`` limit it."""

    left = math.inf


_work: Final = _Allowance()


def spend(members: int) -> None:
    """Count the work that a command is about to do. Raises NeedsThread if it is too much for the reactor."""
    _work.left -= members
    if _work.left < 0:
        raise NeedsThread


class Command(NamedTuple):
    """The definition of a command: its function, and the form of its arguments.

    Attributes:
        run: the function, which takes a view and the arguments.
        arity: the number of words, including the name. A negative number is a minimum.
        keys: which arguments are keys; ``run`` gets them in their stored form. None: ``run`` finds the keys itself, and
            takes the client before the view.
        can_block: whether its reply can be Blocked.
    """

    run: Callable[..., Reply]
    arity: int
    keys: slice | None = ONE_KEY
    can_block: bool = False


class Blocked(NamedTuple):
    """The result of a blocking command that found no data and must wait.

    Attributes:
        kind: the type for which it waits at these keys.
        take: called with a view and a key of this type. Returns the reply, or None if there is still nothing.
        seconds: the timeout, or 0 for none.
        in_multi: its reply within a MULTI, where no command waits.
        needs_keys: whether ``take`` is also called for a key that is gone or has another type.
        only_reads: whether the command needs no write permission.
    """

    keys: Sequence[str]
    kind: str
    take: Callable[[View, str], Reply]
    seconds: float
    in_multi: Reply = NO_ARRAY
    needs_keys: bool = False
    only_reads: bool = False


class QueuedCommand:
    """A command that is executed atomically: ``run(view, *arguments)`` returns its reply, or a coroutine for it.

    It can run several times, so it may change nothing but the view.

    Attributes:
        keys: the keys that it probably uses, which select its queue. If there are none, it needs no store.
    """

    __slots__ = ("arguments", "keys", "run")

    def __init__(self, run: Callable[..., Reply], arguments: Sequence[Any], keys: Sequence[str] = ()) -> None:
        self.run = run
        self.arguments = arguments
        self.keys = keys

    def reply(self, view: View) -> Reply:
        """Run the command and return its reply. A RedisError is returned, not raised."""
        try:
            return self.run(view, *self.arguments)
        except RedisError as error:
            return error.with_traceback(None)


class Divisible(ABC):
    """A command function that can be split over several transactions if it is too large for one, except in a MULTI."""

    @abstractmethod
    def __call__(self, view: View, *arguments: Any) -> Reply:
        """Execute the next part. Return the final reply, or a Divisible for the remaining parts."""

    @abstractmethod
    def smaller(self, settings: RedisSettings) -> Divisible | None:
        """Return the same command with smaller parts; None if they cannot be smaller."""


def first_of(view: View, blocked: Blocked) -> Reply:
    """Serve a blocking command from the first of its keys that exists. Return ``blocked`` if none exists."""
    view.require(blocked.keys)
    key = next((key for key in blocked.keys if view.get(key, blocked.kind) is not None), None)
    return blocked if key is None else blocked.take(view, key)


def without_waiting(reply: Reply) -> Reply:
    """Return ``reply``, or its non-blocking substitute if it is Blocked. For use where a command may not wait."""
    return reply.in_multi if type(reply) is Blocked else reply


def is_long(reply: Reply) -> bool:
    """Return whether a reply has so many items, at any depth, that it must be encoded in a thread."""
    lists, count = [_items_of(reply)], 0
    while lists and (count := count + sum(map(len, lists))) <= WORK_MAX:
        lists = [inner for items in lists for item in items if type(item) is not bytes and (inner := _items_of(item))]
    return count > WORK_MAX


def _items_of(reply: Reply) -> Collection[Reply]:
    return reply.items if type(reply) is Shaped else reply if type(reply) in (list, dict) else ()


def try_all(trial: View, jobs: Sequence[QueuedCommand]) -> None:
    """Run the first jobs speculatively, so that one read fetches the first keys that all of them need."""
    for job in jobs[:BATCH_KEYS]:
        try:
            reply = _reply_soon(job, trial)
        except NotRead:
            continue
        except NeedsThread:
            return  # it may write many keys, which later jobs then need not read
        if type(reply) is CoroutineType:
            reply.close()


async def run_all(
    view: View,
    jobs: Sequence[QueuedCommand],
    on_filled: Callable[[View], Any] | None = None,
    replies: list[Reply] | None = None,
) -> list[Reply]:
    """Run jobs in order, reading the keys and pages that they need, and return their replies.

    Args:
        on_filled: is awaited after each job that has stored a collection.
        replies: an empty list to which each reply is appended as it becomes available.
    """
    replies = [] if replies is None else replies
    while len(replies) < len(jobs):
        view.check_abandoned()
        try:
            try:
                reply = _reply_soon(jobs[len(replies)], view)
            except NeedsThread:
                reply = await view.source.run_in_thread(partial(_reply_in_thread, jobs[len(replies)], view))
        except NotRead:
            if len(jobs) > len(replies) + 1:
                try_all(view.trial(), jobs[len(replies) + 1 : len(replies) + BATCH_KEYS])
            await view.load()
            continue
        if type(reply) is CoroutineType:
            try:
                reply = await reply
            except RedisError as error:
                reply = error.with_traceback(None)
        replies.append(reply)
        if view.filled and on_filled is not None:
            await on_filled(view)
        if (view.used or len(replies) > BATCH_KEYS) and view.source.is_iteration_over():
            await view.source.next_iteration()
    return replies


def _reply_soon(job: QueuedCommand, view: View) -> Reply:
    if len(job.arguments) > WORK_MAX:
        raise NeedsThread
    _work.left = WORK_MAX
    try:
        return job.reply(view)
    finally:
        _work.left = math.inf


def _reply_in_thread(job: QueuedCommand, view: View) -> Reply:
    began, used = time.monotonic(), time.thread_time()
    try:
        return job.reply(view)
    finally:
        view.work_seconds += time.monotonic() - began
        view.processor_seconds += time.thread_time() - used


async def run_one(view: View, run: Callable[..., Reply], *arguments: Any) -> Reply:
    """Return ``run(view, *arguments)``, or its RedisError."""
    return (await run_all(view, [QueuedCommand(run, arguments)]))[0]
