"""A channel layer for Django Channels, built on topics (docs/programming/django-channels.md).

Each process reads one of a fixed number of *inbox* topics, and keeps the messages for its own channels. A channel whose
name has no "!" is shared by workers, so it has a topic and a consumer of its own. A group is a range of expiring keys.

Callers may use many short-lived event loops, as ``async_to_sync`` does. The layer therefore has its own loop in a
background thread, with one Clerk.
"""

import asyncio
import os
import secrets
import threading
import zlib
from collections import defaultdict
from collections.abc import Coroutine, Iterable, Mapping
from contextlib import suppress
from contextvars import Context
from functools import cache
from itertools import batched
from typing import Any, Final

import msgspec
from channels.exceptions import ChannelFull, MessageTooLarge
from channels.layers import BaseChannelLayer

from twisted_kv.asyncio import ConsumedEvent, Consumer, EventsMissed, KVError, NotAuthorized, Topic, ValueTooLarge
from twisted_kv.django.connection import get_async_clerk, log, store_settings
from twisted_kv.django.mailboxes import Mailboxes

INBOXES: Final = 64
"""Processes share these topics, so that a process that has ended leaves no key behind."""
CHANNELS_PER_EVENT: Final = 1000
RETRY_SECONDS: Final = 1.0
_CONSUMER: Final = "workers"
_ENVELOPES: Final = msgspec.msgpack.Decoder(tuple[list[str], bytes])


@cache
def _background_loop(pid: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="twisted-kv channel layer", daemon=True, context=Context()).start()
    return loop


def _in_background[T](work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
    return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, _background_loop(os.getpid())))


class _Receiver:
    """The receiving side of a layer in one process. Only ``mailboxes`` is used outside the background loop."""

    def __init__(self, expiry: float) -> None:
        self.pid = os.getpid()
        self.name = secrets.token_hex(8)
        self.mailboxes = Mailboxes(expiry)
        self.starting = asyncio.Lock()
        self.reading: asyncio.Task[None] | None = None
        self.fetching: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.consumers: dict[str, Consumer[bytes]] = {}

    async def stop(self) -> None:
        """Stop reading the inbox and the shared channels."""
        if self.reading is not None:
            self.reading.cancel()
        while self.consumers:
            self.consumers.popitem()[1].close()


class ChannelLayer(BaseChannelLayer):
    """The backend for the CHANNEL_LAYERS setting. It connects with the TWISTED_KV setting.

    Args:
        expiry: the number of seconds after which a message that was not received is discarded.
        group_expiry: the number of seconds after which a channel is removed from a group, unless it is added again.
        capacity, channel_capacity: the number of messages that a channel without "!" in its name can hold.
        prefix: separates the layers of one application.
    """

    extensions: Final = ["groups", "flush"]

    def __init__(
        self,
        expiry: float = 60,
        group_expiry: float = 86400,
        capacity: int = 100,
        channel_capacity: Mapping[Any, int] | None = None,
        prefix: str = "asgi",
    ) -> None:
        super().__init__(expiry, capacity, self.compile_capacities(channel_capacity or {}))
        if not (isinstance(prefix, str) and self.group_name_regex.fullmatch(prefix)):
            raise TypeError(self.invalid_name_error.format("The prefix's"))
        self.group_expiry = group_expiry
        self._prefix = f"{store_settings().app}/channels/{prefix}/"
        self._own = _Receiver(expiry)

    @property
    def _process(self) -> _Receiver:
        if self._own.pid != os.getpid():
            self._own = _Receiver(self.expiry)
        return self._own

    async def new_channel(self, prefix: str = "specific") -> str:
        """Return the name of a new channel that this process can receive from."""
        process = self._process
        if process.reading is None or process.reading.done():
            await _in_background(self._start_reading(process))
        return f"{prefix.rstrip('.')}.{process.name}!{secrets.token_hex(8)}"

    async def send(self, channel: str, message: dict[str, Any]) -> None:
        """Send a message to a channel. Raises ChannelFull or MessageTooLarge."""
        self.require_valid_channel_name(channel)
        if await _in_background(self._send([channel], _encode(message))):
            raise ChannelFull(channel)

    async def receive(self, channel: str) -> dict[str, Any]:
        """Wait for the next message of a channel, even during an outage. Canceling the call loses no message."""
        self.require_valid_channel_name(channel)
        process = self._process
        if "!" in channel and _process_of(channel) != process.name:
            raise ValueError(f"the channel {channel!r} is not from new_channel() of this layer and process")
        while (encoded := process.mailboxes.take(channel)) is None:
            await (process.mailboxes.wait(channel) if "!" in channel else _in_background(self._fetch(process, channel)))
        message: dict[str, Any] = msgspec.msgpack.decode(encoded)
        return message

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel to a group, or renew its membership."""
        self.require_valid_channel_name(channel)
        await _in_background(self._call("put", self._members_of(group) + channel, "", ttl=self.group_expiry))

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel from a group."""
        self.require_valid_channel_name(channel)
        await _in_background(self._call("delete", self._members_of(group) + channel))

    async def group_send(self, group: str, message: dict[str, Any]) -> None:
        """Send a message to all channels in a group, except the full ones. Raises MessageTooLarge."""
        await _in_background(self._send_to_members(self._members_of(group), _encode(message)))

    async def flush(self) -> None:
        """Delete all groups, and all messages that no other process has read yet."""
        for prefix in (self._prefix, "topic/{" + self._prefix):
            await _in_background(self._call("delete_prefix", prefix))
        self._process.mailboxes.clear()

    async def close(self) -> None:
        """Stop receiving messages for this process's channels."""
        process, self._own = self._process, _Receiver(self.expiry)
        await _in_background(process.stop())

    def _members_of(self, group: str) -> str:
        self.require_valid_group_name(group)
        return f"{self._prefix}groups/{{{group}}}/"

    # Called in the background loop.

    @staticmethod
    async def _call(method: str, *arguments: Any, **options: Any) -> None:
        await getattr(get_async_clerk(), method)(*arguments, **options)

    def _topic(self, name: str) -> Topic[Any, str | bytes]:
        return get_async_clerk().topic(self._prefix + name, keep=self.expiry)

    async def _send_to_members(self, prefix: str, message: bytes) -> None:
        channels = [key.removeprefix(prefix) async for key in get_async_clerk().keys(prefix)]
        if full := await self._send(channels, message):
            log.info("%d channels of a group are full, so they miss a message.", full)

    async def _send(self, channels: Iterable[str], message: bytes) -> int:
        """Send a message to some channels, and return how many of them were full."""
        by_inbox: defaultdict[str, list[str]] = defaultdict(list)
        sends: list[Coroutine[Any, Any, int]] = []
        for channel in channels:
            if "!" in channel:
                by_inbox[_inbox_of(_process_of(channel))].append(channel)
            else:
                sends.append(self._send_shared(channel, message))
        for inbox, members in by_inbox.items():
            for some in batched(members, CHANNELS_PER_EVENT, strict=False):
                sends.append(self._topic(inbox).publish(msgspec.msgpack.encode((some, message))))
        try:
            return (await asyncio.gather(*sends)).count(0)
        except ValueTooLarge as error:
            raise MessageTooLarge(error.text) from None

    async def _send_shared(self, channel: str, message: bytes) -> int:
        """Return the number of the message's event, or 0 if the channel is full."""
        topic = self._topic(f"shared/{channel}")
        info = await topic.info()
        is_full = info.last - max(info.first - 1, info.consumers.get(_CONSUMER, 0)) >= self.get_capacity(channel)
        return 0 if is_full else await topic.publish(message)

    async def _start_reading(self, process: _Receiver) -> None:
        async with process.starting:
            if process.reading is None or process.reading.done():
                position = await self._topic(_inbox_of(process.name)).position()
                # The task outlives the request that has started it, so it must not keep that context.
                process.reading = asyncio.create_task(self._read_inbox(process, position), context=Context())

    async def _read_inbox(self, process: _Receiver, position: str | None) -> None:
        while True:
            try:
                async with self._topic(_inbox_of(process.name)).follow(position) as events:
                    while True:
                        if (event := await events.next(wait=self.expiry)) is not None:
                            position = event.position
                            channels, message = _ENVELOPES.decode(event.value)
                            own = [channel for channel in channels if _process_of(channel) == process.name]
                            process.mailboxes.add(own, message)
                        process.mailboxes.expire()
            except EventsMissed as error:
                log.warning("The channel layer may have lost messages: %s.", error.text)
                position = None
            except (KVError, msgspec.DecodeError) as error:
                log.warning("The channel layer cannot read its messages, and will retry: %s", error)
                await asyncio.sleep(RETRY_SECONDS)

    async def _fetch(self, process: _Receiver, channel: str) -> None:
        """Move the next message of a shared channel to its mailbox, unless another call has done that."""

        async def take(event: ConsumedEvent[bytes]) -> None:
            with suppress(KVError):  # the message is then delivered again, or another worker has it
                await event.finish()
                process.mailboxes.add([channel], event.value)

        async with process.fetching[channel]:
            if (consumer := process.consumers.get(channel)) is None:
                consumer = process.consumers[channel] = self._topic(f"shared/{channel}").consumer(_CONSUMER)
            try:
                try:
                    if not process.mailboxes.has(channel):
                        taking = asyncio.create_task(take(await consumer.next()))
                        try:
                            await asyncio.shield(taking)
                        finally:  # after a cancellation, the next call must find this message instead of waiting
                            await taking
                except EventsMissed:  # no worker has asked for these messages in time
                    await consumer.skip_missed()
            except NotAuthorized:
                raise
            except KVError as error:
                log.warning("The channel layer cannot read the channel %r, and will retry: %s", channel, error)
                process.consumers.pop(channel, None)  # its Clerk may have been replaced
                consumer.close()
                await asyncio.sleep(RETRY_SECONDS)


def _process_of(channel: str) -> str:
    return channel.partition("!")[0].rpartition(".")[2]


def _inbox_of(process: str) -> str:
    return f"inbox/{zlib.crc32(process.encode()) % INBOXES}"


def _encode(message: dict[str, Any]) -> bytes:
    given: Any = message
    if not isinstance(given, dict):
        raise TypeError(f"a message is a dict, not {type(given).__name__}")
    return msgspec.msgpack.encode(message)
