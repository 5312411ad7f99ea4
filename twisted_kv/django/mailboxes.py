"""Holds the messages that have arrived for a process's channels, until a task in any thread receives them."""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future


class Mailboxes:
    """A queue of messages for each channel. A channel without messages or waiting tasks uses no memory.

    Args:
        expiry: the number of seconds after which a message is discarded.
    """

    def __init__(self, expiry: float) -> None:
        self._expiry = expiry
        self._lock = threading.Lock()
        self._messages: dict[str, deque[tuple[float, bytes]]] = {}
        self._waiting: dict[str, set[Future[None]]] = {}
        self._next_sweep = 0.0

    def add(self, channels: Iterable[str], message: bytes) -> None:
        """Add a message for some channels, and wake their waiting tasks."""
        item, woken = (time.monotonic() + self._expiry, message), list[Future[None]]()
        with self._lock:
            for channel in channels:
                self._messages.setdefault(channel, deque()).append(item)
                woken += self._waiting.pop(channel, ())
        for future in woken:
            if future.set_running_or_notify_cancel():
                future.set_result(None)

    def has(self, channel: str) -> bool:
        """Return whether a channel may have a message."""
        return channel in self._messages

    def take(self, channel: str) -> bytes | None:
        """Remove and return a channel's oldest message, or return None."""
        with self._lock:
            self._drop_expired(channel)
            if (messages := self._messages.get(channel)) is None:
                return None
            if len(messages) == 1:
                del self._messages[channel]
            return messages.popleft()[1]

    async def wait(self, channel: str) -> None:
        """Return once a channel may have a message."""
        future: Future[None] = Future()
        with self._lock:
            if channel in self._messages:
                return
            waiting = self._waiting.setdefault(channel, set())
            waiting.add(future)
        try:
            await asyncio.wrap_future(future)
        finally:
            with self._lock:
                waiting.discard(future)
                if not self._waiting.get(channel, True):
                    del self._waiting[channel]

    def expire(self) -> None:
        """Discard the expired messages of all channels, unless that was done recently."""
        if (now := time.monotonic()) >= self._next_sweep:
            self._next_sweep = now + self._expiry / 4
            with self._lock:
                for channel in [*self._messages]:
                    self._drop_expired(channel)

    def clear(self) -> None:
        """Discard all messages."""
        with self._lock:
            self._messages.clear()

    def _drop_expired(self, channel: str) -> None:
        messages, now = self._messages.get(channel), time.monotonic()
        while messages and messages[0][0] <= now:
            messages.popleft()
        if not messages:
            self._messages.pop(channel, None)
