"""Delivers published messages to the subscribers of this listener.

The transaction that executes PUBLISH writes the message to a short-lived key for its channel. PUBLISH is therefore
atomic with the rest of a MULTI, and needs permission to write that key. The listener of the publisher delivers the
message after the transaction. Every other listener with subscribers watches these keys.

A subscriber can miss another listener's messages that are in flight when it unsubscribes. It can also miss a message
whose outcome is unknown to its own listener, which then disconnects the publisher. A listener that was partitioned for
longer than the change history is retained disconnects all its subscribers.
"""

import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, Protocol

import msgspec

from twisted_kv.client.coordination.shard_changes import next_changes
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.listeners.redis.execution.background import ListenerTasks
from twisted_kv.listeners.redis.execution.view import Message
from twisted_kv.listeners.redis.patterns import Pattern
from twisted_kv.listeners.redis.replies import Reply, Shaped
from twisted_kv.listeners.redis.settings import RedisSettings
from twisted_kv.state_machine.commands import FROM_NOW_ON, ChangesPage, ShardChange, ShardPosition
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.key_shards import shard_of

PREFIX: Final = "{redis:channels}"
MESSAGE_TTL_MS: Final = 1000
PLAIN: Final = ""
PATTERN: Final = "p"
SHARDED: Final = "s"
"""The kinds of subscriptions. Each is the letter with which its commands and replies begin."""
SWITCH_CHANNEL: Final = b"+switch-master"
"""The channel of Sentinel's announcements, which needs no permission."""

_ROWS: Final = msgspec.msgpack.Decoder(tuple[bytes, list[tuple[int, str, bytes]]])
"""Decodes the publishing listener, and each message's index in the transaction, kind and content."""


class ISubscriber(Protocol):
    """The interface that Channels needs from a subscribed client (redis/state)."""

    @property
    def push(self) -> Callable[[Reply], None]:
        """The function that sends the client an unsolicited reply."""

    @property
    def cut(self) -> Callable[[], None]:
        """The function that aborts the client's connection."""

    def may_read(self, key: str) -> bool:
        """Return whether its user may read a stored key."""


def key_of_channel(channel: bytes) -> str:
    """Return the stored key of a channel."""
    return PREFIX + channel.decode("latin-1")


def rows_of_messages(messages: Sequence[Message], sender: bytes) -> dict[str, bytes]:
    """Return the keys and values that publish the messages of a transaction."""
    by_channel: dict[bytes, list[tuple[int, str, bytes]]] = {}
    for number, (kind, channel, content) in enumerate(messages):
        by_channel.setdefault(channel, []).append((number, kind, content))
    return {key_of_channel(channel): msgspec.msgpack.encode((sender, some)) for channel, some in by_channel.items()}


class Channels:
    """The subscriptions of a listener.

    Attributes:
        sender: identifies the listener.
        subscribers: kind → channel or pattern → its subscribers.
    """

    def __init__(self, background: ListenerTasks, settings: RedisSettings) -> None:
        self._settings = settings
        self._background = background
        self._patterns: dict[bytes, Pattern] = {}
        self._position: ShardPosition | None = None
        self._incomplete: list[ShardChange] = []
        self.sender = secrets.token_bytes(8)
        self.subscribers: dict[str, dict[bytes, dict[ISubscriber, None]]] = {PLAIN: {}, PATTERN: {}, SHARDED: {}}

    async def listen(self) -> None:
        """Start watching for other listeners' messages, so that none is missed. Call ``add`` immediately afterwards."""
        if self._position is None:
            position = await self._present_position()
            if self._position is None:
                self._position = position
                self._background.start(self._follow)

    def add(self, kind: str, name: bytes, subscriber: ISubscriber, pattern: Pattern | None) -> None:
        """Add a subscription; ``pattern`` is the compiled name if it is of the kind PATTERN."""
        if pattern is not None:
            self._patterns[name] = pattern
        self.subscribers[kind].setdefault(name, {})[subscriber] = None

    def remove(self, kind: str, name: bytes, subscriber: ISubscriber) -> None:
        """Remove a subscription that was added."""
        by_name = self.subscribers[kind]
        del by_name[name][subscriber]
        if not by_name[name]:
            del by_name[name]
            if kind == PATTERN:
                del self._patterns[name]

    def key_of(self, kind: str, name: bytes) -> str:
        """Return the stored key that a client needs read permission on for an existing subscription."""
        return key_of_channel(self._patterns[name].prefix if kind == PATTERN else name)

    def receivers(self, kind: str, channel: bytes) -> list[tuple[ISubscriber, list[Reply]]]:
        """Return the subscribers of a channel that may read it."""
        key = key_of_channel(channel)
        return [each for each in self.subscribed(kind, channel) if each[0].may_read(key)]

    def subscribed(self, kind: str, channel: bytes) -> Iterator[tuple[ISubscriber, list[Reply]]]:
        """Yield each subscriber of a channel, with the words that precede the content in messages to it."""
        found = [(self.subscribers[kind].get(channel, {}), [kind.encode() + b"message", channel])]
        if kind == PLAIN:
            matching = [name for name, pattern in self._patterns.items() if pattern.matches(channel)]
            found += [(self.subscribers[PATTERN][name], [b"pmessage", name, channel]) for name in matching]
        for subscribers, words in found:
            yield from [(subscriber, words) for subscriber in subscribers]

    def deliver(self, messages: Iterable[Message]) -> None:
        """Send messages to their subscribers."""
        for kind, channel, content in messages:
            for subscriber, words in self.receivers(kind, channel):
                subscriber.push(Shaped("push", [*words, content]))

    async def _follow(self) -> None:
        while self._position is not None:
            page = await self._changes_after(self._position)
            if page.lost:
                # Their clients subscribe again, and know that they may have missed messages.
                for subscriber in {
                    each for names in self.subscribers.values() for some in names.values() for each in some
                }:
                    subscriber.cut()
            if page.lost or not any(self.subscribers.values()):
                self._position, self._incomplete = None, []
                return
            self._position = position = page.positions[0]
            # A page can end within a transaction, whose keys are not in the order of its messages.
            changes = [*self._incomplete, *page.changes]
            self._incomplete = [change for change in changes if change.revision >= position.revision]
            messages = self._messages_in(changes[: len(changes) - len(self._incomplete)])
            self.deliver(messages)
            if not messages and any(change.new for change in changes) and position.revision > page.revisions[0]:
                await self._background.sleep(self._settings.channel_pause_seconds)

    def _messages_in(self, changes: Sequence[ShardChange]) -> list[Message]:
        numbered: list[tuple[int, int, Message]] = []
        for change in changes:
            try:
                sender, messages = _ROWS.decode(change.new.value) if change.new else (self.sender, [])
                channel = change.key.removeprefix(PREFIX).encode("latin-1")
            except msgspec.DecodeError, TypeError, UnicodeEncodeError:  # a Clerk wrote this key
                continue
            if sender != self.sender:
                known = [message for message in messages if message[1] in (PLAIN, SHARDED)]
                numbered += [(change.revision, number, (kind, channel, content)) for number, kind, content in known]
        return [message for _, _, message in sorted(numbered)]

    async def _present_position(self) -> ShardPosition:
        shard_count = await self._background.clerk().router.count_shards(
            self._background.clock.seconds() + CALL_TIMEOUT_SECONDS
        )
        return (await self._changes_after(ShardPosition(shard_of(PREFIX, shard_count), FROM_NOW_ON))).positions[0]

    async def _changes_after(self, position: ShardPosition) -> ChangesPage:
        background = self._background
        return await next_changes(
            background.clerk().router, background.clock, (PREFIX, end_of_prefix(PREFIX)), [position]
        )
