"""The web server of one server process: its endpoint, paths and pages.

It listens before any directory is open, so that a server that is starting answers as not ready. The members are added
once their directories are open. A host has no members: it answers for the servers that it runs.
"""

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, ensureDeferred, maybeDeferred
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.web.server import Request

from twisted_kv._version import __version__
from twisted_kv.listeners.restricted_http import HttpAnswer, Page, Root, make_factory
from twisted_kv.operations.cluster_status.activity import Activity
from twisted_kv.operations.cluster_status.report import NO_REPORT, ClusterReport
from twisted_kv.transport.endpoints import IServerTls, bind_option
from twisted_kv.web.cluster_watch import ClusterWatch
from twisted_kv.web.console_actions import ControllerFunctions
from twisted_kv.web.console_api import POSTS, ConsoleApi
from twisted_kv.web.console_auth import ConsoleAuth
from twisted_kv.web.console_files import Console
from twisted_kv.web.console_keys import KeyFunctions
from twisted_kv.web.exposition import CONTENT_TYPE, Exposition, merge_texts
from twisted_kv.web.health import Check, all_passed
from twisted_kv.web.monitor import ServerMonitor
from twisted_kv.web.server_view import ServerView

INDEX: Final = b"""twisted-kv

/console/         console of the whole cluster
/metrics          metrics for Prometheus
/livez            200 while this server answers
/readyz           200 if it is ready to serve, otherwise 503 with the reason
/readyz?verbose   also lists every check
"""


class WebServer:
    """Serves metrics, health checks and the console of one server.

    Args:
        endpoint: server endpoint to bind.
        reactor: for connections, timers and threads.
        security: the certificate for HTTPS, or None for plain HTTP.
    """

    log = Logger(__name__)

    def __init__(self, endpoint: str, reactor: Any, security: IServerTls | None = None) -> None:
        self._endpoint = endpoint
        self._reactor = reactor
        self._security = security
        self._auth: ConsoleAuth | None = None
        self._names: Callable[[str], ControllerFunctions] = lambda caller: {}
        self._key_functions: Callable[[str], KeyFunctions] = lambda caller: {}
        self._monitor = ServerMonitor(reactor)
        self._port: Any = None
        self._exposition = Exposition(self._monitor.samples, self._run_in_thread)
        pages: dict[bytes, Page] = {b"metrics": self._metrics, b"livez": self._livez, b"readyz": self._readyz}
        self._watch: ClusterWatch | None = None
        root = Root(lambda _: HttpAnswer(INDEX), pages)
        api = ConsoleApi(
            lambda: self._auth,
            lambda caller: self._names(caller),
            self._report,
            lambda caller: self._key_functions(caller),
            self._activity,
        )
        root.putChild(b"console", Console(lambda: self._watch, reactor, api.pages))
        self._factory = make_factory(root, reactor, {b"/console/" + name for name in POSTS})

    def listen(self) -> Deferred[None]:
        """Fires when the endpoint is bound; fails with StartRefused if that is not possible."""
        return ensureDeferred(self._listen())

    def set_view(
        self,
        view: ServerView,
        auth: ConsoleAuth | None = None,
        names: Callable[[str], ControllerFunctions] | None = None,
        key_functions: Callable[[str], KeyFunctions] | None = None,
    ) -> None:
        """Start monitoring the server and connect the console to it. Call this once the data directories are open.

        Args:
            auth: decides who may log in to the console. If it is None, nobody may.
            names: given a caller, returns the administration functions that the console calls for it, by name.
            key_functions: given a caller, returns the key and queue functions that the console calls for it, by name.
        """
        if key_functions is not None:
            self._key_functions = key_functions
        if auth is not None and names is not None:
            self._names = names
            self._auth = auth
        self._monitor.start(view)
        overview = None if view.host is None else view.host.overview
        controllers = partial(controllers_of, view)
        self._watch = ClusterWatch(view.network, controllers, self._reactor, time.time, self._own_state, overview)

    def close(self) -> Deferred[None]:
        """Fires when the port is free; also works after a failed start."""
        return ensureDeferred(self._close())

    def getHost(self) -> Any:
        """Return the bound address."""
        return self._port.getHost()

    async def _listen(self) -> None:
        self._port = await bind_option("--web", self._endpoint, self._factory, self._reactor, self._security)
        self.log.info("Metrics and console at {address}", event="web_listening", address=str(self._port.getHost()))

    async def _close(self) -> None:
        if self._watch is not None:
            self._watch.close()
        self._monitor.close()
        if self._port is not None:
            await maybeDeferred(self._port.stopListening)
            self._factory.close_all()

    # ── pages ──────────────────────────────────────────────────────────────────────────────────────

    def _run_in_thread[T](self, work: Callable[[], T]) -> Deferred[T]:
        return deferToThreadPool(self._reactor, self._reactor.getThreadPool(), work)

    def _metrics(self, request: Request) -> Deferred[HttpAnswer]:
        return ensureDeferred(self._all_metrics()).addCallback(HttpAnswer, content_type=CONTENT_TYPE)

    async def _all_metrics(self) -> bytes:
        own, view = await self._exposition.text(), self._monitor.view
        return own if view is None or view.host is None else merge_texts([own, *await view.host.metrics()])

    def _livez(self, request: Request) -> HttpAnswer:
        return HttpAnswer(b"alive\n")

    def _report(self) -> ClusterReport:
        return NO_REPORT if self._watch is None else self._watch.report

    async def _activity(self) -> Activity:
        assert self._watch is not None, "nobody can log in before set_view"
        return await self._watch.activity()

    def _own_state(self) -> dict[str, Any]:
        """Return this server's own state, which the console shows next to the cluster's."""
        checks = self._monitor.checks()
        names = [check.member for check in checks if check.name == "directory"] or [checks[0].member]
        wrong = [check.text for check in checks if check.problem is not None]
        return {"names": names, "version": __version__, "wrong": wrong}

    def _readyz(self, request: Any) -> HttpAnswer:
        checks = self._monitor.checks()
        verbose = b"verbose" in request.query.split(b"&")
        return HttpAnswer(readiness(checks, verbose).encode(), 200 if all_passed(checks) else 503)


def controllers_of(server: ServerView) -> list[str]:
    """Return the endpoints from which to collect the status of the cluster."""
    if server.host is not None:
        return [*server.host.controllers()]
    found = [endpoint for view in server.members for endpoint in view.controllers]
    for view in server.members:
        if view.kind == "controller":
            found += view.endpoints.values()
    return list(dict.fromkeys(found))


def readiness(checks: list[Check], verbose: bool) -> str:
    """Return the text of ``/readyz``: one line; if ``verbose``, preceded by one for each check."""
    wrong = [check.text for check in checks if check.problem is not None]
    lines = [f"{'ok ' if not check.problem else 'not'} {check.text}" for check in checks if verbose]
    return "\n".join([*lines, "not ready: " + "; ".join(wrong) if wrong else "ready", ""])
