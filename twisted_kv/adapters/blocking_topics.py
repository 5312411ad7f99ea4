"""Blocking wrappers for the Deferred client's topics, which run in the background thread."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Concatenate, Generic, Self, overload

from twisted.internet.defer import Deferred, succeed

from twisted_kv.adapters.asyncio_coordination import keep_in
from twisted_kv.adapters.asyncio_topics import EventProperties
from twisted_kv.adapters.blocking_coordination import Background, OfClient
from twisted_kv.adapters.signatures import copied_from, copy_signature
from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.calls.value_codecs import PlainCodec, V, W
from twisted_kv.client.coordination import topic_consumer, topic_reader, topics
from twisted_kv.client.coordination.topic_reader import TopicEvent
from twisted_kv.errors import Closed, KVError


class ConsumedEvent(OfClient, EventProperties[V]):
    """An event that a consumer must finish. ``with event`` finishes it on success, and retries it on an error."""

    def __init__(self, background: Background, client: Any, wrapped: topic_consumer.ConsumedEvent[V]) -> None:
        OfClient.__init__(self, background, client)
        EventProperties.__init__(self, wrapped)

    @copied_from(topic_consumer.ConsumedEvent.finish)
    def finish(self) -> None:
        self._ask(self.wrapped.finish)

    @copied_from(topic_consumer.ConsumedEvent.give_back)
    def give_back(self, *, delay: Seconds = 0.0) -> None:
        self._ask(lambda: self.wrapped.give_back(delay=delay))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if not self.wrapped.is_settled:
            (self._ask if kind is None else self._do)(lambda: self.wrapped.leave_block(kind))


class _BlockingReader[E]:
    """Wraps a reader of the Deferred client, which ``make`` creates at the first call in each process."""

    def __init__(self, background: Background, make: Callable[[Any], Any]) -> None:
        self._background = background
        self._make = make
        self._client: Any = None
        self._made: Any = None
        self._is_closed = False

    def _wrapped(self, client: Any) -> Any:
        if self._is_closed:
            raise Closed("this reader is closed")
        if client is not self._client:
            self._client, self._made = client, self._make(client)
        return self._made

    def _wrap(self, event: Any) -> Any:
        return event

    @overload
    def next(self, *, wait: None = None) -> E: ...
    @overload
    def next(self, *, wait: Seconds | None) -> E | None: ...
    def next(self, *, wait: Seconds | None = None) -> Any:
        """Wait for the next event, even during an outage. Raises EventsMissed if that event is no longer kept.

        After ``wait`` seconds, returns None if the servers confirm that no event is available, and raises Unavailable
        otherwise.
        """
        found: list[Any] = []
        try:
            event = self._background._call(lambda at: self._wrapped(at).next(wait=wait).addCallback(keep_in, found))
        except KVError:
            raise
        except BaseException:
            # An interrupt, such as Ctrl-C. An event may have come at the same moment.
            self._background._start(lambda _: succeed([self._made.return_unused(unused) for unused in found]))
            raise
        return None if event is None else self._wrap(event)

    def close(self) -> None:
        """End the iteration, from any thread. A consumer gives back its unfinished events."""
        self._is_closed = True
        with suppress(Closed):
            self._background._call(lambda client: succeed(client is self._client and self._made.close()))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> E:
        try:
            return self.next()
        except Closed:
            if self._is_closed:
                raise StopIteration from None
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class TopicReader(_BlockingReader[TopicEvent[V]], Generic[V]):
    """An iterator over a topic's events that stores nothing: ``for event in topic.follow(after=position)``."""


class Consumer(_BlockingReader[ConsumedEvent[V]], Generic[V]):
    """A reader of a topic that stores its position: ``for event in topic.consumer("mailer")``.

    Any number of processes can use the same name. One of them at a time gets the events, in order. Each event is
    delivered until it is finished, so it may be delivered again if a process dies. Use one object per thread.
    """

    def _wrap(self, event: Any) -> ConsumedEvent[V]:
        return ConsumedEvent(self._background, self._client, event)

    @copied_from(topic_consumer.Consumer.seek)
    def seek(self, after: str | int | None = None, *, timeout: float | None = None) -> None:
        self._background._call(lambda client: self._wrapped(client).seek(after, timeout=timeout))

    @copied_from(topic_consumer.Consumer.skip_missed)
    def skip_missed(self, *, timeout: float | None = None) -> int:
        return int(self._background._call(lambda client: self._wrapped(client).skip_missed(timeout=timeout)))

    @copied_from(topic_consumer.Consumer.delete)
    def delete(self, *, timeout: float | None = None) -> bool:
        return bool(self._background._call(lambda client: self._wrapped(client).delete(timeout=timeout)))


def _as_topic_call[**P, T](
    method: Callable[Concatenate[topics.Topic, P], Deferred[T]],
) -> Callable[Concatenate[Topic, P], T]:
    def call(self: Topic, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._background._call(lambda client: method(self._make(client), *args, **kwargs))

    return copy_signature(call, method)


class Topic(Generic[V, W]):
    """A log of events. Add one with ``topic.publish("…")``, and read them with ``consumer`` or ``follow``.

    Args:
        make: a function that takes a Deferred client and returns its topic.
    """

    def __init__(self, background: Background, name: str, make: Callable[[Any], topics.Topic]) -> None:
        self.name = name
        self._background = background
        self._make = make

    def with_codec(self, codec: PlainCodec) -> Topic[Any]:
        """Return a copy that converts the values of events with a codec."""
        return Topic(self._background, self.name, partial(_make_with_codec, self._make, codec))

    @copied_from(topics.Topic.publish)
    def publish(self, value: W, *, timeout: float | None = None) -> int:
        return self._background._call(lambda client: self._make(client).publish(value, timeout=timeout))

    position = _as_topic_call(topics.Topic.position)
    info = _as_topic_call(topics.Topic.info)
    delete = _as_topic_call(topics.Topic.delete)

    @copied_from(topics.Topic.consumer, "Consumer[V]")
    def consumer(self, name: str, *, ttl: Seconds = 10.0) -> Consumer[V]:
        topic_consumer.check_consumer(self.name, name, ttl)
        return Consumer(self._background, lambda client: self._make(client).consumer(name, ttl=ttl))

    @copied_from(topics.Topic.follow, "TopicReader[V]")
    def follow(self, after: str | int | None = None) -> TopicReader[V]:
        topic_reader.parse_position(after)
        return TopicReader(self._background, lambda client: self._make(client).follow(after))


def _make_with_codec(make: Callable[[Any], topics.Topic], codec: PlainCodec, client: Any) -> topics.Topic:
    return make(client).with_codec(codec)
