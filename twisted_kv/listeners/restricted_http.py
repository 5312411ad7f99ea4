"""A restricted HTTP server with a fixed table of paths and no request bodies. A path takes GET and HEAD, or POST.

Every response, even an error, has headers that forbid browsers to guess its type, to show it in a frame, or to load
anything from other sites. Details of an internal error appear only in the log.
"""

import re
from collections.abc import Callable, Container, Mapping
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IProtocolNegotiationFactory, IReactorTime
from twisted.logger import Logger
from twisted.protocols.policies import ProtocolWrapper, WrappingFactory
from twisted.python.failure import Failure
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Request, Site
from zope.interface import implementer

from twisted_kv.transport.tcp_options import VANISHED_SECONDS, set_tcp_options

TEXT: Final = b"text/plain; charset=utf-8"
GET_METHODS: Final = (b"GET", b"HEAD")
POST_METHODS: Final = (b"POST",)
HEADERS: Final[Mapping[bytes, bytes]] = {
    b"server": b"twisted-kv",
    b"cache-control": b"no-store",
    b"content-security-policy": b"default-src 'self'",
    b"referrer-policy": b"no-referrer",
    b"x-content-type-options": b"nosniff",
    b"x-frame-options": b"DENY",
}
CONNECTIONS_MAX: Final = 64
IDLE_SECONDS: Final = 15
TOO_LARGE: Final = b"\r\n".join(
    [
        b"HTTP/1.1 413 Content Too Large",
        b"connection: close",
        b"content-length: 0",
        *[b"%s: %s" % header for header in HEADERS.items()],
        b"",
        b"",
    ]
)


class HttpAnswer(NamedTuple):
    """The status, content type and body of an HTTP response."""

    body: bytes
    status: int = 200
    content_type: bytes = TEXT


Page = Callable[[Request], "HttpAnswer | Deferred[HttpAnswer]"]


class PageResource(Resource):
    """A resource without children."""

    log = Logger(__name__)

    def __init__(self, page: Page) -> None:
        super().__init__()
        self._page = page

    def getChild(self, path: bytes, request: Request) -> Resource:
        return NOT_FOUND

    def render(self, request: Request) -> int:
        gone: list[Failure] = []
        request.notifyFinish().addErrback(gone.append)
        page: Callable[[Request], Any] = self._page
        answered: Deferred[HttpAnswer] = maybeDeferred(page, request)
        answered.addErrback(self._on_error).addCallback(send_answer, request, gone)
        return NOT_DONE_YET

    def _on_error(self, failure: Failure) -> HttpAnswer:
        self.log.failure("Error in a page", failure, event="page_broke")
        return HttpAnswer(b"internal error; the log of the server has the details\n", 500)


class Root(Resource):
    """The table of paths.

    Args:
        index: the page at ``/``.
        pages: name → page at ``/name``. ``putChild`` adds other resources.
    """

    def __init__(self, index: Page, pages: Mapping[bytes, Page]) -> None:
        super().__init__()
        self.putChild(b"", PageResource(index))
        for name, page in pages.items():
            self.putChild(name, PageResource(page))

    def getChild(self, path: bytes, request: Request) -> Resource:
        return NOT_FOUND


class PlainRequest(Request):
    """A request whose response carries the headers in ``HEADERS``, which also hide Twisted's version.

    Query and cookies are not parsed: Twisted needs about a microsecond for each of their characters, in the reactor.

    Attributes:
        query: the raw query string.
    """

    query = b""

    def requestReceived(self, command: bytes, path: bytes, version: bytes) -> None:
        path, _, self.query = path.partition(b"?")
        super().requestReceived(command, path, version)

    def parseCookies(self) -> None:
        """Do nothing, since ``getCookie`` searches for the one cookie that is needed."""

    def getCookie(self, key: bytes) -> bytes | None:
        cookies = b";".join(self.requestHeaders.getRawHeaders(b"cookie", []))
        found = re.search(rb"(?:^|;)\s*%b=([^;]*)" % re.escape(key), cookies)
        return None if found is None else found[1]

    def process(self) -> None:
        connection: Any = self.channel.transport
        connection.is_idle = False
        self.notifyFinish().addBoth(lambda _: setattr(connection, "is_idle", True))
        super().process()

    def write(self, data: bytes) -> None:
        if not self.startedWriting:
            for name, value in HEADERS.items():
                self.setHeader(name, value)
        super().write(data)


class BodylessRequest(PlainRequest):
    """A request without a body."""

    _has_body = False

    def gotLength(self, length: int | None) -> None:
        # Otherwise Twisted would read the whole body, however long, before it handles the request. A length of None
        # means chunked encoding.
        if length != 0:
            self._has_body = True
            connection: Any = self.channel.transport
            connection.write(TOO_LARGE)
            connection.loseConnection()
        super().gotLength(0)

    def handleContentChunk(self, data: bytes) -> None:
        """Discard any body data that the client has already sent."""

    def process(self) -> None:
        if self._has_body:
            return
        is_posted = self.path in self._site.posts
        allowed = POST_METHODS if is_posted else GET_METHODS
        if self.method in allowed:
            super().process()
        else:
            self.setHeader(b"allow", b", ".join(allowed))
            self.render(POST_ONLY if is_posted else NOT_ALLOWED)

    @property
    def _site(self) -> QuietSite:
        channel: Any = self.channel
        site: QuietSite = channel.site
        return site


class QuietSite(Site):
    """A Site that does not log requests."""

    requestFactory: type[PlainRequest] = BodylessRequest
    posts: Container[bytes] = ()
    displayTracebacks = False
    noisy = False

    def __init__(self, root: Resource, idle_seconds: float, clock: IReactorTime) -> None:
        # Forms would be parsed in the reactor, and curl labels every body as a form by default.
        super().__init__(root, timeout=idle_seconds, reactor=clock, parsePOSTFormSubmission=False)

    def startFactory(self) -> None:
        """Do nothing, so that no access log is opened."""

    def stopFactory(self) -> None:
        """Do nothing, since there is no access log to close."""

    def log(self, request: Any) -> None:
        """Log nothing: monitoring sends a request every few seconds."""


class HttpConnection(ProtocolWrapper):
    """A connection.

    Attributes:
        is_idle: whether no request is being handled.
    """

    is_idle = True

    def makeConnection(self, transport: Any) -> None:
        super().makeConnection(transport)
        factory: Any = self.factory
        factory.close_excess()


@implementer(IProtocolNegotiationFactory)
class BoundedFactory(WrappingFactory):
    """A factory with at most ``connections_max`` concurrent connections, which it can close.

    A new connection replaces the oldest idle one, so that slow clients cannot lock out others. If none is idle, the new
    one is closed, since clients that wait for events would otherwise keep replacing each other.
    """

    noisy = False
    protocol = HttpConnection
    connections_max = CONNECTIONS_MAX
    vanished_seconds = VANISHED_SECONDS

    def close_excess(self) -> None:
        """Close the oldest idle connection if the limit is exceeded."""
        if len(self.protocols) > self.connections_max:
            oldest = next(connection for connection in self.protocols if connection.is_idle)
            del self.protocols[oldest]
            oldest.abortConnection()

    def registerProtocol(self, p: ProtocolWrapper) -> None:
        set_tcp_options(p, self.vanished_seconds)
        super().registerProtocol(p)

    def unregisterProtocol(self, p: ProtocolWrapper) -> None:
        self.protocols.pop(p, None)

    def acceptableProtocols(self) -> list[bytes]:
        """Return the protocols for ALPN: browsers close the connection if none of theirs is accepted."""
        return [b"http/1.1"]

    def close_all(self) -> None:
        """Close all connections, even those with unread responses."""
        connections: list[ProtocolWrapper] = list(self.protocols)
        for connection in connections:
            connection.abortConnection()


def make_factory(root: Resource, clock: IReactorTime, posts: Container[bytes] = ()) -> BoundedFactory:
    """Return the factory for a tree of paths; ``posts`` are the paths that accept POST, and nothing else."""
    site = QuietSite(root, IDLE_SECONDS, clock)
    site.posts = posts
    return BoundedFactory(site)


def header_text(request: Request, header: str) -> str:
    """Return the value of a request header, decoded as Latin-1; "" if it is missing."""
    return (request.getHeader(header.encode()) or b"").decode("latin-1")


def send_answer(answer: HttpAnswer, request: Request, gone: list[Failure]) -> None:
    """Send a response, unless the client has disconnected. ``gone`` is non-empty if ``notifyFinish`` has failed."""
    if gone:
        return
    request.setResponseCode(answer.status)
    request.setHeader(b"content-type", answer.content_type)
    request.setHeader(b"content-length", b"%d" % len(answer.body))
    request.write(b"" if request.method == b"HEAD" else answer.body)
    request.finish()


NOT_FOUND: Final = PageResource(lambda _: HttpAnswer(b"not found\n", 404))
NOT_ALLOWED: Final = PageResource(lambda _: HttpAnswer(b"only GET and HEAD\n", 405))
POST_ONLY: Final = PageResource(lambda _: HttpAnswer(b"only POST\n", 405))
