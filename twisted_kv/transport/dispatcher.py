"""Finds the handler for a remote name, checks the arguments, and calls the handler.

There are two kinds of remote name, each with its own table. A *verb* (transport/protocol) has one argument and one
result, both encoded as bytes. A *plain name* takes and returns plain Python values, so that scripts can call it without
this package. Only names in these two tables can be called, never attributes of an object.

Each connection has its own root object, which holds the connection's unfinished transfers and its permissions.
"""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.spread import pb

from twisted_kv.common.constants import WIRE_PART_BYTES
from twisted_kv.common.scheduling.callers import Caller
from twisted_kv.errors import BadRequest, KVError, NotAuthorized, OutcomeUnknown, Reason, WrongType
from twisted_kv.interfaces import Handler
from twisted_kv.transport import chunks
from twisted_kv.transport.chunks import Answers, MemoryBudget, Uploads, UploadSlots
from twisted_kv.transport.jelly import Jelly, PlainValue, from_jelly, to_jelly
from twisted_kv.transport.protocol import PEER_STEP, SHARD_LOCK
from twisted_kv.transport.rate_limited_log import escape, short_name

PlainFunction = Callable[..., Deferred[PlainValue]]

_NO_KEYWORDS: list[bytes] = [b"dictionary"]


class Permissions(Protocol):
    """The permissions of one connection."""

    @property
    def is_authenticated(self) -> bool:
        """Whether the connection is authenticated. Until then, its limits are lower."""

    def handler(self, name: str) -> Handler | None:
        """Return a verb's handler, or None if there is none. Raises NotAuthorized if the client may not call it."""

    def plain_function(self, name: str) -> PlainFunction | None:
        """Like ``handler``, but return the function for a plain name."""


class ClientConnection(Protocol):
    """The interface that authentication needs from a connection."""

    transport: Any

    def on_authenticated(self) -> None:
        """Record that the client is authenticated."""

    def cut(self, reason: str) -> None:
        """Close the connection."""


Authenticate = Callable[[ClientConnection], Permissions]
"""Returns the permissions of a new connection."""


class OpenAccess:
    """The permissions on a server without authentication, which allow every name in the tables."""

    is_authenticated = True

    def __init__(self, handlers: Mapping[str, Handler], plain: Mapping[str, PlainFunction]) -> None:
        self.tables = (handlers, plain)
        self.handler = handlers.get
        self.plain_function = plain.get


class Dispatcher(pb.Root):
    """Creates the root object of each connection.

    Args:
        handlers: the handler for each verb.
        plain: the function for each plain name, which returns a Deferred of a plain value. Arguments are checked
            against its signature. Entries may be added to both tables later.
        clock: used to expire transfers.
        reserve: the memory budget for all connections' large requests and answers.
        authenticate: authenticates connections. If it is None, every client may call everything.
    """

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        plain: Mapping[str, PlainFunction],
        clock: IReactorTime,
        reserve: MemoryBudget | None = None,
        authenticate: Authenticate | None = None,
        part_bytes: int = WIRE_PART_BYTES,
    ) -> None:
        assert not handlers.keys() & plain.keys(), "a name has a handler or a plain function, not both"
        self._open_access = OpenAccess(handlers, plain)
        self._clock = clock
        self._authenticate = authenticate
        self._part_bytes = part_bytes
        self.reserve = reserve or MemoryBudget()
        self._slots = UploadSlots(self.reserve, clock)

    @property
    def requires_authentication(self) -> bool:
        """Whether clients must authenticate."""
        return self._authenticate is not None

    def rootObject(self, broker: Any) -> ConnectionRoot:
        uploads = Uploads(self.reserve, self._clock, self._slots, self._part_bytes)
        answers = Answers(self.reserve, self._clock, self._part_bytes)
        return ConnectionRoot(self._open_access if self._authenticate is None else None, uploads, answers)

    def start(self, root: ConnectionRoot, connection: ClientConnection) -> None:
        """Determine the permissions of a new connection."""
        if self._authenticate is not None:
            root.permissions = self._authenticate(connection)
            if root.permissions.is_authenticated:
                connection.on_authenticated()


class ConnectionRoot(pb.Referenceable):
    """The root object of one connection.

    Attributes:
        permissions: the connection's permissions, or None until the Perspective Broker negotiation is complete.
    """

    def __init__(self, permissions: Permissions | None, uploads: Uploads, answers: Answers) -> None:
        self.permissions = permissions
        self._caller = Caller()
        self._uploads = uploads
        self._answers = answers
        self._transfers: dict[str, tuple[tuple[type, ...], Callable[..., Any]]] = {
            chunks.PART: ((int, int, int, bytes), uploads.part),
            chunks.SLOT: ((int, int), self._wait_for_slot),
            chunks.URGENT: ((int, int), self._begin_urgent),
            chunks.WHOLE: ((str, int), self._execute_upload),
            chunks.CANCEL: ((int,), uploads.cancel),
            chunks.FETCH: ((int, int), answers.fetch),
            chunks.FORGET: ((int,), answers.forget),
            chunks.PING: ((), lambda: None),
        }

    def remoteMessageReceived(self, broker: Any, message: bytes, args: Jelly, kw: Jelly) -> Any:
        """Execute a call, and return its result or a Deferred of it. The arguments and the result are jelly.

        Raises:
            BadRequest: there is no such name, or the arguments are wrong.
            NotAuthorized: this client may not call it.
        """
        name, permissions = message.decode("utf-8", "replace"), self.permissions
        assert permissions is not None, "no call is read before the protocol version is agreed"
        handler = permissions.handler(name)
        if handler is not None:
            if type(args) is not list or len(args) != 2 or type(args[1]) is not bytes or kw != _NO_KEYWORDS:
                raise BadRequest(f"{name} takes one body of bytes")
            if name == PEER_STEP:
                self._uploads.is_consensus = True
            answer = self._caller.call(handler, args[1])
            # Peer messages are handled synchronously, so avoid the cost of callbacks.
            if answer.called and type(answer.result) is bytes:
                return self._encode_answer(answer.result)
            return answer.addCallback(self._encode_answer)
        plain = permissions.plain_function(name)
        if plain is not None:
            return _call_plain(name, plain, args, kw)
        if name in self._transfers:
            if not permissions.is_authenticated and name != chunks.PING:
                raise NotAuthorized(f"{name} needs a certificate or a login")
            return self._transfer(name, args)
        raise BadRequest(f"{Reason.UNKNOWN_NAME.value} {short_name(name)}")

    def expire(self) -> None:
        """Discard transfers that have been idle for too long."""
        self._uploads.expire()
        self._answers.expire()

    def connection_lost(self) -> None:
        """Discard all transfers."""
        self._uploads.clear()
        self._answers.clear()

    def _encode_answer(self, answer: bytes) -> Any:
        assert type(answer) is bytes, "a handler returns bytes"
        try:
            return answer if len(answer) <= self._answers.part_bytes else to_jelly(self._answers.keep(answer))
        except OutcomeUnknown as error:
            # Create a new error, because the traceback would keep the answer in memory.
            return self._answers.refuse_later(len(answer), OutcomeUnknown(error.text))

    def _transfer(self, name: str, args: Jelly) -> Any:
        types, act = self._transfers[name]
        arguments = from_jelly(args)
        if type(arguments) is not tuple or tuple(map(type, arguments)) != types:
            raise BadRequest(f"wrong arguments for {name}")
        result = act(*arguments)
        return result if isinstance(result, Deferred) else to_jelly(result)

    def _wait_for_slot(self, upload: int, size: int) -> Deferred[Jelly]:
        return self._uploads.wait_for_slot(upload, size).addCallback(to_jelly)

    def _begin_urgent(self, upload: int, size: int) -> Deferred[Jelly]:
        """Let an upload skip the queue, if its caller is allowed to send SHARD_LOCK."""
        is_urgent = self.permissions is not None and self.permissions.handler(SHARD_LOCK) is not None
        return self._uploads.wait_for_slot(upload, size, is_urgent).addCallback(to_jelly)

    def _execute_upload(self, verb: str, upload: int) -> Deferred[Jelly]:
        assert self.permissions is not None, "no call is read before the protocol version is agreed"
        try:
            handler = self.permissions.handler(verb)
            if handler is None:
                raise BadRequest(f"{Reason.UNKNOWN_NAME.value} {short_name(verb)}")
        except KVError:
            self._uploads.cancel(upload)
            raise
        body, release = self._uploads.take(upload)

        def released(result: Any) -> Any:
            release()
            return result

        try:
            entered: Deferred[Any] = self._caller.call(handler, body)
        except BaseException:
            release()
            raise
        return entered.addBoth(released).addCallback(self._encode_answer)


def _call_plain(name: str, function: PlainFunction, args: Jelly, kw: Jelly) -> Any:
    positional, keywords = from_jelly(args), from_jelly(kw)
    if type(positional) is not tuple or type(keywords) is not dict or not all(type(key) is str for key in keywords):
        raise BadRequest("a malformed call")
    try:
        inspect.signature(function).bind(*positional, **keywords)
    except TypeError as error:
        raise BadRequest(f"wrong arguments for {name}: {escape(str(error))[:200]}") from None
    result = function(*positional, **keywords)
    return result.addCallback(_encode_result) if isinstance(result, Deferred) else _encode_result(result)


def _encode_result(result: PlainValue) -> Jelly:
    """Convert a result to jelly.

    A result that is not a plain value is a bug. It raises AssertionError instead of WrongType, which would wrongly tell
    the client that the call was not executed.
    """
    try:
        return to_jelly(result)
    except WrongType as error:
        raise AssertionError(f"a plain name answered {type(result).__name__}") from error
