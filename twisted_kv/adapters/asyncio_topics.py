"""Topics for asyncio: the objects of the Deferred client, with coroutines."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Generic, Self, overload

from twisted.internet.defer import Deferred

from twisted_kv.adapters.asyncio_coordination import keep_in, to_future
from twisted_kv.adapters.signatures import copied_from, copy_signature
from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.calls.value_codecs import PlainCodec, V, W
from twisted_kv.client.coordination import topic_consumer, topic_reader, topics
from twisted_kv.client.coordination.topic_reader import TopicEvent
from twisted_kv.errors import Closed


class EventProperties(Generic[V]):
    """The attributes that the asyncio and blocking clients' consumed events share.

    Attributes:
        number, position: as in TopicEvent.
        attempt: the attempt number, from 1. An earlier process may have done the work before it failed or died.
    """

    def __init__(self, wrapped: topic_consumer.ConsumedEvent[V]) -> None:
        self.wrapped = wrapped
        self.number, self.position, self.attempt = wrapped.number, wrapped.position, wrapped.attempt

    @property
    def value(self) -> V:
        """The published value. In a typed topic, reading it raises WrongType if it does not match the type."""
        return self.wrapped.value

    def __repr__(self) -> str:
        return repr(self.wrapped)


class ConsumedEvent(EventProperties[V]):
    """An event that a consumer must finish. ``async with event`` finishes it on success, and retries it on an error."""

    @copied_from(topic_consumer.ConsumedEvent.finish)
    async def finish(self) -> None:
        await to_future(self.wrapped.finish())

    @copied_from(topic_consumer.ConsumedEvent.give_back)
    async def give_back(self, *, delay: Seconds = 0.0) -> None:
        await to_future(self.wrapped.give_back(delay=delay))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await to_future(self.wrapped.leave_block(kind))


class _AsyncioReader[E]:
    """Wraps a reader of the Deferred client, which ``make`` creates in the event loop at the first call."""

    def __init__(self, make: Callable[[], Any]) -> None:
        self._make = make
        self._made: Any = None
        self._is_closed = False

    @property
    def _wrapped(self) -> Any:
        if self._is_closed:
            raise Closed("this reader is closed")
        self._made = self._made or self._make()
        return self._made

    def _wrap(self, event: Any) -> Any:
        return event

    @overload
    async def next(self, *, wait: None = None) -> E: ...
    @overload
    async def next(self, *, wait: Seconds | None) -> E | None: ...
    async def next(self, *, wait: Seconds | None = None) -> Any:
        """Wait for the next event, even during an outage. Raises EventsMissed if that event is no longer kept.

        After ``wait`` seconds, returns None if the servers confirm that no event is available, and raises Unavailable
        otherwise. Canceling the call does not lose an event.
        """
        found: list[Any] = []
        wrapped = self._wrapped
        waiting = wrapped.next(wait=wait)
        try:
            event = await to_future(waiting.addCallback(keep_in, found))
        except asyncio.CancelledError:
            waiting.cancel()
            for unused in found:  # it arrived just as the wait was cancelled
                wrapped.return_unused(unused)
            raise
        return None if event is None else self._wrap(event)

    def close(self) -> None:
        """End the iteration. A consumer gives back its unfinished events."""
        self._is_closed = True
        if self._made is not None:
            self._made.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> E:
        try:
            return await self.next()
        except Closed:
            if self._is_closed:
                raise StopAsyncIteration from None
            raise

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


class TopicReader(_AsyncioReader[TopicEvent[V]], Generic[V]):
    """An iterator over a topic's events that stores nothing: ``async for event in topic.follow(after=position)``."""


class Consumer(_AsyncioReader[ConsumedEvent[V]], Generic[V]):
    """A reader of a topic that stores its position: ``async for event in topic.consumer("mailer")``.

    Any number of processes can use the same name. One of them at a time gets the events, in order. Each event is
    delivered until it is finished, so it may be delivered again if a process dies. Use one object per task.
    """

    def _wrap(self, event: Any) -> ConsumedEvent[V]:
        return ConsumedEvent(event)

    @copied_from(topic_consumer.Consumer.seek)
    async def seek(self, after: str | int | None = None, *, timeout: float | None = None) -> None:
        await to_future(self._wrapped.seek(after, timeout=timeout))

    @copied_from(topic_consumer.Consumer.skip_missed)
    async def skip_missed(self, *, timeout: float | None = None) -> int:
        return int(await to_future(self._wrapped.skip_missed(timeout=timeout)))

    @copied_from(topic_consumer.Consumer.delete)
    async def delete(self, *, timeout: float | None = None) -> bool:
        return bool(await to_future(self._wrapped.delete(timeout=timeout)))


def _as_topic_call[**P, T](
    method: Callable[Concatenate[topics.Topic, P], Deferred[T]],
) -> Callable[Concatenate[Topic, P], Coroutine[Any, Any, T]]:
    async def call(self: Topic, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await to_future(method(self._make(), *args, **kwargs))

    return copy_signature(call, method)


class Topic(Generic[V, W]):
    """A log of events. Add one with ``await topic.publish("…")``, and read them with ``consumer`` or ``follow``.

    Args:
        make: a function that returns the Deferred client's topic. It is called in the event loop.
    """

    def __init__(self, name: str, make: Callable[[], topics.Topic]) -> None:
        self.name = name
        self._make = make

    def with_codec(self, codec: PlainCodec) -> Topic[Any]:
        """Return a copy that converts the values of events with a codec."""
        return Topic(self.name, lambda: self._make().with_codec(codec))

    @copied_from(topics.Topic.publish)
    async def publish(self, value: W, *, timeout: float | None = None) -> int:
        return await to_future(self._make().publish(value, timeout=timeout))

    position = _as_topic_call(topics.Topic.position)
    info = _as_topic_call(topics.Topic.info)
    delete = _as_topic_call(topics.Topic.delete)

    @copied_from(topics.Topic.consumer, "Consumer[V]")
    def consumer(self, name: str, *, ttl: Seconds = 10.0) -> Consumer[V]:
        topic_consumer.check_consumer(self.name, name, ttl)
        return Consumer(lambda: self._make().consumer(name, ttl=ttl))

    @copied_from(topics.Topic.follow, "TopicReader[V]")
    def follow(self, after: str | int | None = None) -> TopicReader[V]:
        topic_reader.parse_position(after)
        return TopicReader(lambda: self._make().follow(after))
