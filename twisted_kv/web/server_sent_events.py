"""Sends the state of the cluster to browsers, as server-sent events.

While a browser is not reading, it gets no events. If it resumes, it gets the whole state, and if it does not, it is
eventually disconnected. At most one event per browser is therefore queued beyond its connection's buffer.
"""

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.interfaces import IPushProducer, IReactorTime
from twisted.python.failure import Failure
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Request
from zope.interface import implementer

from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.listeners.restricted_http import NOT_FOUND, HttpAnswer, PageResource
from twisted_kv.web.cluster_watch import ClusterWatch

WATCHERS_MAX: Final = 32
"""Browsers beyond this limit are refused."""
UNREAD_SECONDS_MAX: Final = 20.0
"""A browser that reads nothing for this long is disconnected."""
RETRY_MS: Final = 1000


class EventStream(Resource):
    """The resource that serves the event stream.

    Args:
        watch: returns the source of the events, or None until it exists.
        clock: times out browsers that do not read.
    """

    def __init__(self, watch: Callable[[], ClusterWatch | None], clock: IReactorTime) -> None:
        super().__init__()
        self._watch = watch
        self._clock = clock

    def getChild(self, path: bytes, request: Request) -> Resource:
        return NOT_FOUND

    def render(self, request: Request) -> Any:
        watch = self._watch()
        if watch is None or watch.browser_count >= WATCHERS_MAX:
            request.setHeader(b"retry-after", b"10")
            return (NOT_READY if watch is None else FULL).render(request)
        request.setHeader(b"content-type", b"text/event-stream")
        if request.method == b"HEAD":
            return b""
        BrowserStream(request, watch, self._clock).start()
        return NOT_DONE_YET


@implementer(IPushProducer)
class BrowserStream:
    """The event stream to one browser."""

    def __init__(self, request: Any, watch: ClusterWatch, clock: IReactorTime) -> None:
        self._request = request
        self._watch = watch
        self._clock = clock
        self._paused = self._missed = False
        self._timeout = Timer(clock)

    def start(self) -> None:
        """Send events until the connection ends."""
        self._request.notifyFinish().addBoth(self._on_disconnected)
        self._request.write(b"retry: %d\n\n" % RETRY_MS)
        self._request.registerProducer(self, True)
        self._watch.add(self)

    def send(self, parts: bytes) -> None:
        """Send the changed parts; if the browser does not read, remember that it missed some."""
        if self._paused:
            self._missed = True
        else:
            self._request.write(b"event: picture\ndata: %s\n\n" % parts)

    def tick(self) -> None:
        """Send a keepalive."""
        if not self._paused:
            self._request.write(b"event: tick\ndata:\n\n")

    def pauseProducing(self) -> None:
        """Called by Twisted when the browser is not reading fast enough. Starts the disconnect timer."""
        if not self._paused:
            self._paused = True
            self._timeout.start(UNREAD_SECONDS_MAX, self._request.channel.forceAbortClient)

    def resumeProducing(self) -> None:
        """Called by Twisted when the browser reads again. Sends the whole state if it missed an event."""
        self._paused = False
        self._timeout.stop()
        if self._missed:
            self._missed = False
            self.send(self._watch.full_state())

    def stopProducing(self) -> None:
        """The connection is lost; ``notifyFinish`` reports this, too."""

    def _on_disconnected(self, _: Failure | None) -> None:
        self._timeout.stop()
        self._watch.remove(self)


_WAITING: Final = b'this server is starting, or is a host that waits for "twisted-kv host init" or a join token\n'
NOT_READY: Final = PageResource(lambda _: HttpAnswer(_WAITING, 503))
FULL: Final = PageResource(lambda _: HttpAnswer(b"too many browsers are watching; try again later\n", 503))
