"""A topic: a durable log of numbered events (state_machine/keys/topics describes its keys)."""

from typing import Any, Generic

import msgspec
from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.client.calls.key_calls import KeyCalls
from twisted_kv.client.calls.leases import Seconds, to_ms
from twisted_kv.client.calls.prefix_deletion import delete_prefixes
from twisted_kv.client.calls.transactions import Publish, head_key, queue_prefix
from twisted_kv.client.calls.value_codecs import PLAIN, PlainCodec, V, W
from twisted_kv.client.coordination.topic_consumer import Consumer
from twisted_kv.client.coordination.topic_reader import StoredEvents, TopicReader, parse_position
from twisted_kv.client.coordination.watch_requests import WatchRequests
from twisted_kv.state_machine.keys.topics import TOPIC_KEY, TOPICS, position_in


class TopicInfo(msgspec.Struct, frozen=True):
    """The state of a topic.

    Attributes:
        first: the number of the oldest kept event. If no event is kept, it is ``last + 1``.
        last: the number of the newest event, or 0 if none was published.
        keep: the number of seconds for which new events are kept.
        consumers: the number of the last event that each consumer has finished.
    """

    first: int
    last: int
    keep: float
    consumers: dict[str, int]


class Topic(Generic[V, W]):
    """A log of events. Add one with ``await topic.publish("…")``, and read them with ``consumer`` or ``follow``.

    Attributes:
        name: the topic's name.
    """

    _codec: PlainCodec = PLAIN

    def __init__(self, clerk: KeyCalls, watch_requests: WatchRequests, name: str, keep: Seconds | None) -> None:
        self.name = name
        self._clerk = clerk
        self._watch_requests = watch_requests
        self._prefix = queue_prefix("topic", name)
        self._events = StoredEvents(clerk._router, name, head_key(name))
        self._keep = keep
        if keep is not None:
            to_ms(keep, "keep")
            clerk._topic_keeps.remember(name, keep)

    def with_codec(self, codec: PlainCodec) -> Topic[Any]:
        """Convert the values of events with a codec from now on, and return this topic."""
        self._codec = codec
        return self

    def publish(self, value: W, *, timeout: float | None = None) -> Deferred[int]:
        """Add an event, exactly once. Fires with its number."""

        async def publish() -> int:
            step = Publish(self.name, self._codec.encode(value), self._keep)
            number: int = (await self._clerk.transact((), [step], timeout=timeout)).results[0]
            return number

        return ensureDeferred(publish())

    def consumer(self, name: str, *, ttl: Seconds = 10.0) -> Consumer[V]:
        """Return a reader that stores its position under a name. A new one starts at the oldest kept event.

        ``ttl`` is the number of seconds after which a dead process's event is given to another process.
        """
        return Consumer(self._clerk, self._watch_requests, self._events, name, ttl, self._codec)

    def follow(self, after: str | int | None = None) -> TopicReader[V]:
        """Return a reader that stores nothing: ``async for event in topic.follow(last_event_id)``.

        ``after`` is the position or number of the last event that the program has seen, or a result of ``position``.
        With None or "", the reader starts at the oldest kept event.
        """
        return TopicReader(self._events, self._watch_requests, parse_position(after), self._codec)

    def position(self, *, timeout: float | None = None) -> Deferred[str]:
        """Fire with the position after the newest event, from which ``follow`` returns only future events."""
        return ensureDeferred(self._events.last_position(timeout)).addCallback(str)

    def info(self, *, timeout: float | None = None) -> Deferred[TopicInfo]:
        """Fire with the range of kept events, the retention and the consumers' positions."""

        async def info() -> TopicInfo:
            prefix = self._prefix + "consumers/"
            stored = {key: position_in(value) async for key, value in self._clerk.items(prefix, timeout=timeout)}
            consumers = {key.removeprefix(prefix): number for key, number in stored.items() if number is not None}
            first, head = await self._events.bounds(timeout)
            return TopicInfo(first, head.last, head.keep_ms / 1000, consumers)

        return ensureDeferred(info())

    def delete(self, *, timeout: float | None = None) -> Deferred[None]:
        """Delete the topic with its events and consumers, atomically. A later event gets the number 1."""
        return ensureDeferred(delete_prefixes(self._clerk, [self._prefix], timeout)).addCallback(lambda _: None)


async def topic_names(clerk: KeyCalls, timeout: float | None = None) -> list[str]:
    """Return the names of the topics that the Clerk's user may read, with one request per topic."""
    names, start = [], TOPICS
    while keys := [key async for key in clerk.keys(TOPICS, start=start, limit=1, timeout=timeout)]:
        if found := TOPIC_KEY.fullmatch(keys[0]):
            names.append(found[1])
        start = f"{TOPICS}{found[1]}}}0" if found else keys[0] + "\0"
    return sorted(names)
