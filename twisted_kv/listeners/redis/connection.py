"""Redis client connections, with their limits and flow control. Replies are sent in request order.

While a client does not read its replies, its requests are received but not executed: many clients send a whole pipeline
before they read. Redis has no error for an unknown outcome, so the connection is closed instead.

A client whose timeout has passed closes its connection, and often sends the command again on a new one. So commands
that wait for the store are cancelled when their client has given up.

A client may also close its connection right after its commands. They are still executed, unless they must wait for more
than a second. A flush, a divided command that has begun, and a script that has worked for a second are always finished.
A pop is undone if its reply cannot be delivered (redis/execution/returned_pops).
"""

import socket
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IDelayedCall, IHalfCloseableProtocol, IPushProducer
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from zope.interface import implementer

from twisted_kv.common.constants import CONNECTIONS_DEFAULT_MIN, MIB
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.common.scheduling.twisted_internals import early_writer
from twisted_kv.errors import KVError
from twisted_kv.listeners.access.control import Login
from twisted_kv.listeners.redis.dispatch import execute_next
from twisted_kv.listeners.redis.execution.jobs import is_long
from twisted_kv.listeners.redis.execution.key_reader import ITERATION_SECONDS
from twisted_kv.listeners.redis.replies import RedisError, Reply, Shaped, encode
from twisted_kv.listeners.redis.requests import ProtocolError, Request, RequestParser
from twisted_kv.listeners.redis.state import ConnectionActivity, RedisClient, RedisListener
from twisted_kv.state_machine.users import Users
from twisted_kv.transport.listener import log_connections_exceeded
from twisted_kv.transport.rate_limited_log import RateLimitedLogger
from twisted_kv.transport.tcp_options import set_tcp_options

AHEAD_BYTES: Final = 1 * MIB
"""Reading pauses while this many bytes of requests are waiting for the store."""
SPARED_BYTES_MAX: Final = 3 * MIB
UNREAD_SECONDS: Final = 1.0
"""While unread replies delay other clients, a client that has not read for this long is disconnected."""
UNAUTHENTICATED_BYTES_MAX: Final = 2 * AHEAD_BYTES
WRITE_BYTES: Final = 1 * MIB
"""After this many bytes of replies, further replies wait until the client reads."""
GIVEN_UP_SECONDS: Final = 0.2
"""If a client closes its connection after waiting this long for a reply, its commands are cancelled."""
UNATTENDED_SECONDS: Final = 1.0
"""The time limit per reply after a client has closed its connection without waiting, as ``nc`` does.

Such a client still wants its commands to be executed.
"""
RESET_SECONDS: Final = 0.2
"""A client that has closed its whole connection is assumed to reject a reply within this time."""
DRAIN_SECONDS: Final = 5.0
"""A stopping listener waits this long for commands that have already started."""
DRAIN_POLL_SECONDS: Final = 0.02


@implementer(IHalfCloseableProtocol, IPushProducer)
class RedisConnection(Protocol):
    """Reads the requests of one client, has them executed, and writes the replies.

    It is an IHolder (access/revocations): a client that loses its access is disconnected, so that it logs in again.

    Attributes:
        size: the total size of its unexecuted requests, in bytes.
    """

    transport: Any
    client: RedisClient

    def __init__(self, connections: RedisFactory) -> None:
        self._connections = connections
        self._listener = connections.listener
        self._parser = RequestParser()
        self._requests: deque[Request] = deque()
        self._has_received = self.is_serving = self._is_lost = self._drops_replies = False
        self._is_reading = True
        self._unread_bytes = 0
        self._serving: Deferred[None] | None = None
        self._made_at = self._active_at = self._listener.clock.seconds()
        self._giving_up: IDelayedCall | None = None
        self._writable: Deferred[None] | None = None
        self.size = 0

    @property
    def is_receiving(self) -> bool:
        """Whether the connection is waiting for the rest of a request."""
        return not self.is_serving and self._parser.size > 0

    @property
    def login(self) -> Login | None:
        """The client's current login."""
        return self.client.login

    def is_permitted(self, users: Users) -> bool:
        """Return whether this user table still permits the client's blocking command and subscriptions."""
        return self.client.may_keep_waiting(users)

    def connectionMade(self) -> None:
        listener, transport = self._listener, self.transport
        listener.accepted += 1
        addresses = transport.getPeer(), transport.getHost()
        self.client = RedisClient(
            listener, listener.accepted, *addresses, self._push, self.cut, self._update_reading, self._activity
        )
        if not listener.access.is_enabled:
            self.client.login = self.client.certified = listener.access.certified(transport)
        self._write = early_writer(transport)
        set_tcp_options(transport)
        transport.registerProducer(self, True)
        if not self._connections.add(self):
            if not listener.access.is_enabled:  # TLS would wait for the handshake
                transport.write(b"-ERR max number of clients reached\r\n")
            self._leave()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._is_lost = True
        self.resumeProducing()
        self.readConnectionLost()
        self._count_size()

    def readConnectionLost(self) -> None:
        """Handle the end of the client's input. Received commands are still executed, unless it has given up."""
        if not self.is_serving:
            self._leave()
        elif not self.client.has_ended:
            self.client.has_ended = True
            self._cancel_after(0.0 if self.client.is_blocked else GIVEN_UP_SECONDS)

    def writeConnectionLost(self) -> None:
        """Not called, since the server never closes only its own half."""

    def _cancel_after(self, seconds: float) -> None:
        """Cancel the commands if they have waited ``seconds`` for the store. Otherwise check again later."""
        clock, self._giving_up = self._listener.clock, None
        waits_for_client = self._writable is not None and not self.client.is_blocked
        if waits_for_client or clock.seconds() - self._active_at < seconds:
            self._giving_up = clock.callLater(GIVEN_UP_SECONDS, self._cancel_after, UNATTENDED_SECONDS)
        elif self._serving is not None:
            self._serving.cancel()

    def dataReceived(self, data: bytes) -> None:
        if self.client.is_leaving:
            return
        if not self._has_received:  # the TLS handshake is complete only now
            self.client.login = self.client.certified = self._listener.access.certified(self.transport)
        self._has_received = True
        self._active_at = self._listener.clock.seconds()
        self._parser.feed(data)
        if self.is_serving:
            self._count_size()
        else:
            self.is_serving = True
            self._serving = ensureDeferred(self._serve())

    def pauseProducing(self) -> None:
        """Called by Twisted when the client is not reading fast enough. Holds back further replies."""
        if self._writable is None:
            self._writable = Deferred()
            self._count_size()

    def resumeProducing(self) -> None:
        """Called by Twisted when the client has read everything. Lets replies continue."""
        writable, self._writable, self._unread_bytes = self._writable, None, 0
        if writable is not None:
            self._active_at = self._listener.clock.seconds()
            writable.callback(None)

    def stopProducing(self) -> None:
        """The connection is lost; ``connectionLost`` follows."""

    def cut(self) -> None:
        """Abort the connection, and execute no more commands."""
        self.client.is_leaving = self._drops_replies = True
        self._connections.remove(self)
        self._write = self.transport.write  # this drops the errors of the commands cancelled below
        if self.client.is_blocked and self._serving is not None:
            self._serving.cancel()
        self.transport.abortConnection()
        self._count_size()

    def end(self) -> None:
        """Start no more commands, and close after the pending replies.

        Call this repeatedly, because a blocked command cannot be interrupted while a transaction is serving it.
        """
        client = self.client
        client.is_leaving = True
        if client.waiter is not None:
            self._listener.shared.waiters.interrupt(client.waiter, CancelledError())
        elif not self.is_serving:
            self._leave()

    def _activity(self) -> ConnectionActivity:
        now, unread = self._listener.clock.seconds(), self._unread_bytes + self._connections.unread_by(self)
        return ConnectionActivity(int(now - self._made_at), int(now - self._active_at), self._parser.size, unread)

    def _push(self, reply: Reply) -> None:
        if self.client.is_leaving:
            return
        data = encode(reply, self.client.protocol)
        self._unread_bytes += 0 if self._writable is None else len(data)
        if self._unread_bytes <= self._connections.settings.unread_bytes_max:
            self.transport.write(data)
        else:
            text = "Cut the Redis client {peer}: it has not read {bytes} bytes of published messages"
            self._connections.logger.warn(text, event="redis_cut", peer=str(self.client.peer), bytes=self._unread_bytes)
            self.cut()

    async def _serve(self) -> None:
        try:
            await self._execute_all()
        except ProtocolError as malformed:
            self._write(encode(RedisError(f"ERR Protocol error: {malformed}"), 2))
            self.client.is_leaving = True
        except Exception as error:
            if not isinstance(error, (KVError, CancelledError)):
                self._connections.logger.failure("Bug in a command of a Redis client", Failure(), event="redis_broke")
            self.client.is_leaving = True
        self.is_serving = False
        if self._giving_up is not None:
            self._giving_up.cancel()
            self._giving_up = None
        if self.client.is_leaving or self.client.has_ended:
            self.client.unsent_pops.give_back()
            self._leave()
        self._count_size()

    async def _execute_all(self) -> None:
        client, requests, listener, connections = self.client, self._requests, self._listener, self._connections
        began = listener.clock.seconds()
        while not client.is_leaving:
            if not requests:
                requests += self._parser.take(client.login is not None)
                if not requests:
                    return
                if client.login is not None:  # wait, because Redis has no error that makes clients retry
                    await listener.access.wait_for_rate_limit(client.login.caller)
            elif listener.clock.seconds() - began > ITERATION_SECONDS:
                await deferLater(listener.clock, 0)
                began = listener.clock.seconds()
            if client.is_leaving or (client.login is not None and not listener.access.is_valid(client.login)):
                client.is_leaving = True
                return
            if connections.unread_bytes:
                await connections.wait_for_readers()
            replies = await execute_next(client, requests)
            if connections.unread_bytes:
                await connections.wait_for_readers()
            listener.commands += len(replies)
            self._active_at = listener.clock.seconds()
            if client.replies_to_skip and not any(map(_is_unknown, replies)):
                skipped = int(min(len(replies), client.replies_to_skip))
                client.replies_to_skip -= skipped
                # The confirmations of subscriptions count as messages, which are always sent.
                pushed = [reply for reply in replies[:skipped] if type(reply) is Shaped and reply.shape == "several"]
                replies = pushed + replies[skipped:]
            await self._send(replies)

    async def _send(self, replies: list[Reply]) -> None:
        parts: list[bytes] = []
        size, protocol = 0, self.client.protocol
        for reply in replies:
            if type(reply) is bytes:  # as ``encode``, without a call
                part = b"$%d\r\n%b\r\n" % (len(reply), reply)
            elif _is_unknown(reply):
                await self._send_parts(parts, is_last=True)
                raise reply
            elif type(reply) is not str and type(reply) is not int and is_long(reply):
                part = await self._listener.shared.background.run_in_thread(partial(encode, reply, protocol))
            else:
                part = encode(reply, protocol)
            parts.append(part)
            size += len(part)
            if size > WRITE_BYTES:
                await self._send_parts(parts)
                parts, size = [], 0
        await self._send_parts(parts)

    async def _send_parts(self, parts: list[bytes], is_last: bool = False) -> None:
        if not self._is_lost:
            # The replies to further requests go into the same packet.
            (self.transport.write if self._requests else self._write)(b"".join(parts))
            if self.client.unsent_pops.committed and not self._drops_replies:
                await self._confirm_pops()
            if self._writable is not None and not is_last:
                size = sum(map(len, parts))
                parts.clear()
                with self._connections.count_unread(self, size):
                    await self._writable

    async def _confirm_pops(self) -> None:
        """Forget the pops whose replies were just written, unless the client rejects them.

        A client that has ended its input may be gone, or may still be reading. Only the first resets the connection.
        """
        unsent = self.client.unsent_pops
        pops, unsent.committed = unsent.committed, []
        if self.client.has_ended:
            await deferLater(self._listener.clock, RESET_SECONDS)
            if self._is_lost or _is_reset(self.transport):
                unsent.committed, self._drops_replies = pops, True

    def _leave(self) -> None:
        self.client.is_leaving = True
        if not self._is_lost:
            self.transport.unregisterProducer()
            self.transport.loseConnection()
            if (below := getattr(self.transport, "transport", None)) is not None:
                below.loseConnection()  # TLS would wait until the client answers, which an idle one does not

    def _count_size(self) -> None:
        """Update ``size``, enforce its limits, and pause or resume reading."""
        client = self.client
        if client.is_leaving or (self._is_lost and not self.is_serving):
            self._parser, client.multi = RequestParser(), None
            client.unsubscribe_all()
        if self._is_lost and not self.is_serving:
            self._connections.remove(self)
        size = self._parser.size + (0 if client.multi is None else client.multi.size)
        self._connections.waiting_bytes += size - self.size
        self.size = size
        if self._is_lost or client.is_leaving:
            return
        self._update_reading()
        if client.login is None and size > UNAUTHENTICATED_BYTES_MAX:
            self.cut()
        elif request_memory.exceeds(self._connections.waiting_bytes, self._connections.settings.waiting_bytes_max):
            self._connections.cut_largest()

    def _update_reading(self) -> None:
        """Pause or resume reading from the socket.

        A blocked client's socket is always read, so that a disconnect is noticed before a member is popped for it.
        """
        waits_for_store = self.is_serving and self._writable is None and self.client.waiter is None
        is_reading = not waits_for_store or self._parser.size < AHEAD_BYTES
        if is_reading != self._is_reading:
            self._is_reading = is_reading
            (self.transport.resumeProducing if is_reading else self.transport.pauseProducing)()


def _is_reset(transport: Any) -> bool:
    """Return whether the peer has reset a connection. The reactor notices that only while it reads or writes."""
    handle = getattr(transport, "socket", None)
    return handle is not None and bool(handle.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))


def _is_unknown(reply: Reply) -> bool:
    """Return whether a reply is an exception that means that the command's outcome is unknown."""
    return isinstance(reply, Exception) and type(reply) is not RedisError


class RedisFactory(Factory):
    """The connections of a listener.

    Attributes:
        waiting_bytes: the total size of their unexecuted requests.
        unread_bytes: the total size of the replies that their clients have not read.
    """

    noisy = False

    def __init__(self, listener: RedisListener, connections_max: int = CONNECTIONS_DEFAULT_MIN) -> None:
        self.listener = listener
        self.settings = listener.shared.settings
        listener.connections_max = connections_max
        listener.listeners.on_replaced = partial(listener.shared.background.start, self._finish_all)
        self.logger = RateLimitedLogger(listener.clock)
        self.waiting_bytes = self.unread_bytes = 0
        # The start time and size of each connection's unread replies, oldest first.
        self._unread: dict[RedisConnection, tuple[float, int]] = {}
        self._connections: dict[int, RedisConnection] = {}

    def buildProtocol(self, addr: Any) -> RedisConnection:
        return RedisConnection(self)

    def add(self, connection: RedisConnection) -> bool:
        """Add a connection, replacing the oldest unauthenticated one at the limit. Return False if it is rejected."""
        if len(self._connections) >= self.listener.connections_max:
            log_connections_exceeded(self.logger, "--redis", self.listener.connections_max)
            oldest = next((other for other in self._connections.values() if other.client.login is None), None)
            if oldest is None:
                return False
            oldest.cut()
        self._connections[connection.client.id] = connection
        self.listener.clients[connection.client.id] = connection.client
        self.listener.access.revocations.add(connection)
        return True

    def remove(self, connection: RedisConnection) -> None:
        """Remove a connection, if it was added."""
        self._connections.pop(connection.client.id, None)
        self.listener.clients.pop(connection.client.id, None)
        self.listener.access.revocations.discard(connection)

    def cut_largest(self) -> None:
        """Abort the connection with the most waiting request bytes, but let requests of ordinary size finish.

        When many clients send equal requests, the largest connections are those whose requests are executing or almost
        complete. Executing connections are therefore aborted last, and one almost complete connection just before them.
        """
        waiting = [each for each in self._connections.values() if each.size] or [*self._connections.values()]
        ordinary = sorted([each for each in waiting if each.size <= SPARED_BYTES_MAX], key=lambda each: each.size)
        executing = {each for each in ordinary if each.is_serving}
        foremost = [each for each in ordinary if each.is_receiving][-1:]
        largest = max(
            waiting,
            key=lambda each: (not each.client.is_cut_last, each not in executing, each not in foremost, each.size),
        )
        text = "Cut the Redis client {peer}: {bytes} bytes of its requests are waiting"
        self.logger.warn(text, event="redis_cut", peer=str(largest.client.peer), bytes=largest.size)
        largest.cut()

    @contextmanager
    def count_unread(self, connection: RedisConnection, size: int) -> Iterator[None]:
        """Count ``size`` bytes as unread replies for the duration of the ``with`` block."""
        self._unread[connection] = self.listener.clock.seconds(), size
        self.unread_bytes += size
        try:
            yield
        finally:
            del self._unread[connection]
            self.unread_bytes -= size

    def unread_by(self, connection: RedisConnection) -> int:
        """Return the size of the replies that this connection's client has not read yet."""
        return self._unread.get(connection, (0.0, 0))[1]

    async def wait_for_readers(self) -> None:
        """Wait while unread replies use too much memory, disconnecting the clients that read too slowly."""
        clock = self.listener.clock
        while request_memory.exceeds(self.unread_bytes, self.settings.waiting_bytes_max):
            oldest, (since, size) = next(iter(self._unread.items()))
            if clock.seconds() > since + UNREAD_SECONDS and not oldest.client.is_leaving:
                text = "Cut the Redis client {peer}: it has not read {bytes} bytes of replies"
                self.logger.warn(text, event="redis_cut", peer=str(oldest.client.peer), bytes=size)
                oldest.cut()
            await deferLater(clock, UNREAD_SECONDS / 20)

    async def drain(self) -> None:
        """Direct clients to other listeners, and deliver the replies to commands that have already started.

        Otherwise a member that a command has popped would reach nobody.
        """
        leaving = ensureDeferred(self.listener.listeners.leave())
        await self._finish_all()
        clock = self.listener.clock
        deadline = clock.seconds() + DRAIN_SECONDS
        while self.listener.shared.returned_pops.unfinished and clock.seconds() < deadline:
            await deferLater(clock, DRAIN_POLL_SECONDS)
        await leaving

    async def _finish_all(self) -> None:
        clock, left = self.listener.clock, {**self._connections}
        deadline = clock.seconds() + DRAIN_SECONDS
        while (
            left := {id_: each for id_, each in left.items() if id_ in self._connections}
        ) and clock.seconds() < deadline:
            for connection in left.values():
                connection.end()
            await deferLater(clock, DRAIN_POLL_SECONDS)

    def cut_all(self) -> None:
        """Abort all connections."""
        for connection in [*self._connections.values()]:
            connection.cut()
