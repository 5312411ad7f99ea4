"""Serves the files of the console, which are read once at the start, and its stream of events."""

from collections.abc import Callable, Mapping
from importlib.resources import files
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.web.resource import Resource
from twisted.web.server import Request

from twisted_kv.listeners.restricted_http import NOT_FOUND, HttpAnswer, Page, PageResource, header_text
from twisted_kv.web.cluster_watch import ClusterWatch
from twisted_kv.web.console_auth import is_address_or_localhost
from twisted_kv.web.server_sent_events import EventStream

INDEX: Final = "index.html"
TYPES: Final = {
    ".html": b"text/html; charset=utf-8",
    ".css": b"text/css; charset=utf-8",
    ".js": b"text/javascript; charset=utf-8",
    ".svg": b"image/svg+xml",
}


_NO_PAGES: Final[Mapping[bytes, Page]] = {}


class Console(Resource):
    """The resource for ``/console/``."""

    def __init__(
        self, watch: Callable[[], ClusterWatch | None], clock: IReactorTime, pages: Mapping[bytes, Page] = _NO_PAGES
    ) -> None:
        super().__init__()
        self._private = {b"events", *pages}
        for path, page in pages.items():
            self.putChild(path, PageResource(page))
        for name, content, kind in _read_files():
            self.putChild(
                b"" if name == INDEX else name.encode(), PageResource(_fixed_page(HttpAnswer(content, 200, kind)))
            )
        self.putChild(b"events", EventStream(watch, clock))

    def getChildWithDefault(self, path: bytes, request: Any) -> Resource:
        """Return the resource of a path.

        Without TLS, everything but static files needs a Host that is an address (see ``is_address_or_localhost``).
        """
        if (
            path in self._private
            and not request.isSecure()
            and not is_address_or_localhost(header_text(request, "host"))
        ):
            return HOST_NAME_REFUSED
        found: Resource = super().getChildWithDefault(path, request)
        return found

    def getChild(self, path: bytes, request: Request) -> Resource:
        return NOT_FOUND

    def render(self, request: Any) -> Any:
        """Redirect ``/console`` to ``/console/``, so that relative links work."""
        request.setHeader(b"location", b"/console/")
        return REDIRECT.render(request)


def _read_files() -> list[tuple[str, bytes, bytes]]:
    """Return (name, content, type) of each file."""
    folder = files("twisted_kv.web").joinpath("console")
    found = []
    for file in sorted(folder.iterdir(), key=lambda file: file.name):
        kind = TYPES.get("." + file.name.rpartition(".")[2])
        if kind is not None:
            found.append((file.name, file.read_bytes(), kind))
    return found


def _fixed_page(answer: HttpAnswer) -> Any:
    return lambda request: answer


REDIRECT: Final = PageResource(_fixed_page(HttpAnswer(b"the console is at /console/\n", 301)))
HOST_NAME_REFUSED: Final = PageResource(
    _fixed_page(HttpAnswer(b"without TLS, use an IP address or localhost, not a host name\n", 421))
)
