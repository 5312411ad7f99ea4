"""The clients for Twisted programs: ``twisted_kv.Clerk`` and ``twisted_kv.ControllerClerk``."""

import atexit
import logging
import os
import platform
import sys
import time
import warnings
from asyncio import AbstractEventLoop, _get_running_loop
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, ref

from twisted.internet.defer import Deferred, DeferredList
from twisted.logger import LogEvent, formatEvent, globalLogPublisher
lazy from twisted.internet.asyncioreactor import AsyncioSelectorReactor

from twisted_kv.adapters.client_log import current_loop
from twisted_kv.adapters.steady_clock import with_steady_timers
from twisted_kv.client import clerk, controller_clerk
from twisted_kv.client.batching.pending_calls import check_timeout
from twisted_kv.client.calls.router import Router
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS
from twisted_kv.common.scheduling.twisted_internals import has_log_begun
from twisted_kv.errors import BadRequest
from twisted_kv.settings.connection import ConnectionSettings, client_settings
from twisted_kv.settings.credentials import Credentials, load_security, make_login
from twisted_kv.transport.endpoints import Endpoints, check_endpoint, check_secured
from twisted_kv.transport.network import PBNetwork

GUARANTEES_GIVEN_UP: Final = ("cluster_changed", "cluster_unconfirmed")
"""The names of the log events that report a lost guarantee."""


class Clerk(clerk.Clerk):
    """A client for one cluster. It supports any number of concurrent calls.

    Args:
        controllers: the controllers' Twisted client endpoint strings, as a sequence or a comma-separated string.
            Defaults to the store that the environment names, as for ``twisted-kv``, or else to a local ``kv-node``.
        reactor: the reactor to use for connections and timeouts. Defaults to the installed reactor.
        credentials: the credentials for servers that require authentication, or the path of a credentials file, which
            also provides the default ``controllers``. With ``tls:`` endpoints, the default comes from the same
            environment variables that ``twisted-kv`` reads.
        timeout: the default timeout for calls, in seconds.
        test_store: whether to use a running test store instead of the store that the other arguments name.
        follow_any_cluster: whether to keep working if an unrelated cluster takes over all the controllers' addresses.
            By default, calls then fail, unless the new cluster was restored from a backup of the original one.

    Raises:
        WrongType: ``controllers`` contains something other than strings.
        BadRequest: ``controllers`` is empty, an endpoint is invalid, or the settings conflict or are unusable.
        RuntimeError: the program uses asyncio, and should use the client in ``twisted_kv.asyncio`` instead.

    A Clerk's timers are unaffected by jumps in the wall clock, so leases are renewed on time. The first call to a
    ``tls:`` endpoint may install Twisted's default reactor, so install any other reactor first. Methods that return an
    iterator or a lock raise an exception for an invalid argument; the others return a failed Deferred.

    Every call returns a Deferred. Canceling it stops retries, but an attempt that was already sent may still take
    effect, at most once. Any call can fail with:

    - BadRequest or a subclass: the request is invalid and had no effect.
    - OutcomeUnknown (never for ``get``): the write may have taken effect or may still do so, at most once.
    - Unavailable or Overloaded: the call did not take effect and never will.
    - NotAuthorized: the user does not have permission, and the call had no effect.
    """

    def __init__(
        self,
        controllers: Endpoints | None = None,
        reactor: Any = None,
        *,
        credentials: Credentials | str | os.PathLike[str] | None = None,
        timeout: float = CALL_TIMEOUT_SECONDS,
        test_store: bool = True,
        follow_any_cluster: bool = False,
    ) -> None:
        link = _StoreLink(client_settings(controllers, credentials, test_store), reactor, timeout)
        super().__init__(link.endpoints, link.clock, Random(os.urandom(32)), link.network)
        self._store_link, self.timeout, self._router.follows_any_cluster = link, timeout, follow_any_cluster
        self._router.unix_time, self._router.process_name = time.time, _process_name
        self._router.may_lack_permissions = link.network.security is not None
        self._router.is_used_directly = True
        _end_at_shutdown(reactor or _installed_reactor(), self._router)
        if link.is_redirectable:
            redirectable_clients[self] = None

    def _redirect(self) -> None:
        if not self._is_closing and self._store_link.switch(self._router.redirect):
            self._router.may_lack_permissions = self._store_link.network.security is not None
            vars(self).pop("_queue_layout_cache", None)

    def close(self) -> Deferred[None]:
        """End all calls and close all connections. Fires when the shutdown is complete."""
        return super().close().addCallback(lambda _: self._store_link.network.close())


class ControllerClerk(controller_clerk.ControllerClerk):
    """A client for administering one cluster. Concurrent calls are applied independently.

    Args:
        controllers: the controllers' Twisted client endpoint strings, as a sequence or a comma-separated string.
            Defaults to the store that the environment names, as for ``twisted-kv``, or else to a local ``kv-node``.
        reactor: the reactor to use for connections and timeouts. Defaults to the installed reactor.
        credentials: the credentials for servers that require authentication, or the path of a credentials file, which
            also provides the default ``controllers``. With ``tls:`` endpoints, the default comes from the same
            environment variables that ``twisted-kv`` reads.
        timeout: the default timeout for calls, in seconds.
        test_store: whether to use a running test store instead of the store that the other arguments name.

    Raises:
        WrongType: ``controllers`` contains something other than strings.
        BadRequest: ``controllers`` is empty, an endpoint is invalid, or the settings conflict or are unusable.
        RuntimeError: the program uses asyncio, and should use the client in ``twisted_kv.asyncio`` instead.

    A call that makes a change fires with the Configuration it created, or with the latest one if there was nothing to
    change. A change creates only one configuration, even if it is retried. Calls can fail with the same errors as a
    Clerk's calls, and also with NoSuchGroup, NoSuchShard and GroupExists.
    """

    def __init__(
        self,
        controllers: Endpoints | None = None,
        reactor: Any = None,
        *,
        credentials: Credentials | str | os.PathLike[str] | None = None,
        timeout: float = CALL_TIMEOUT_SECONDS,
        test_store: bool = True,
    ) -> None:
        link = _StoreLink(client_settings(controllers, credentials, test_store), reactor, timeout)
        super().__init__(link.endpoints, link.clock, Random(os.urandom(32)), link.network, link.check_endpoint)
        self._store_link, self.timeout = link, timeout
        if link.is_redirectable:
            redirectable_clients[self] = None

    def _redirect(self) -> None:
        if not self._closed:
            self._store_link.switch(partial(controller_clerk.redirect, self))

    def close(self) -> Deferred[None]:
        """End all calls and close all connections. Fires when the shutdown is complete."""
        return super().close().addCallback(lambda _: self._store_link.network.close())


redirectable_clients: Final[WeakKeyDictionary[Clerk | ControllerClerk, AbstractEventLoop | None]] = WeakKeyDictionary()
"""The clients that follow test stores, each with its event loop, or None for Twisted's reactor."""


def redirect_clients() -> None:
    """Point the existing clients at the current test store, or back at their own store."""
    for client, loop in [*redirectable_clients.items()]:
        if loop is None or loop is _get_running_loop():
            client._redirect()
        elif not loop.is_closed():
            loop.call_soon_threadsafe(client._redirect)


def _process_name() -> str:
    """Return the host name and the current process ID, since twistd forks after a program has created its Clerks."""
    return f"{platform.node()}:{os.getpid()}"


class _StoreLink:
    """A client's network, and the store that it leads to. Creating it validates the client's arguments."""

    def __init__(self, settings: ConnectionSettings, reactor: Any, timeout: float) -> None:
        reactor = reactor or _installed_reactor()
        self._settings = settings
        self._test_store = settings.find_test_store()
        self.is_redirectable = settings.test_store and not settings.names_test_store()
        self.endpoints, security, login = self._prepare()
        invalid = check_timeout(timeout)
        if invalid is not None:
            raise invalid
        self.clock = with_steady_timers(reactor)
        self.network = PBNetwork(self.clock, security=security, login=login, random=Random())
        if _must_be_started(reactor):
            _warn_unless_started(reactor, self.network)
        observer: Any = _show_unless_logged
        globalLogPublisher.addObserver(observer)  # adds it once

    def check_endpoint(self, endpoint: str) -> object:
        """Raise ValueError unless this client could connect to the endpoint."""
        return (check_endpoint if self.network.security is None else check_secured)(endpoint)

    def switch(self, redirect: Callable[[Sequence[str]], None]) -> bool:
        """Call ``redirect`` with the new endpoints if a test store has started or ended. Return whether one has."""
        if (test_store := self._settings.find_test_store()) == self._test_store:
            return False
        try:
            self.endpoints, security, login = self._prepare()
        except BadRequest:  # the real store's files are often missing where tests run, so its calls just keep failing
            return False
        self._test_store = test_store
        redirect(self.endpoints)
        self.network.reset(security, login)
        return True

    def _prepare(self) -> tuple[Sequence[str], Any, Any]:
        endpoints, credentials = self._settings.find_store()
        security = load_security(credentials)
        try:
            for endpoint in endpoints:
                (check_endpoint if security is None else check_secured)(endpoint)
        except ValueError as error:
            raise BadRequest(str(error)) from None
        return endpoints, security, make_login(credentials)


_routers_of: Final[WeakKeyDictionary[Any, WeakSet[Router]]] = WeakKeyDictionary()


def _end_at_shutdown(reactor: Any, router: Router) -> None:
    """Have the sessions of a Clerk closed when its reactor stops, in case the program does not close it."""
    if not hasattr(reactor, "addSystemEventTrigger"):
        return
    if reactor not in _routers_of:
        routers = _routers_of[reactor] = WeakSet()
        reactor.addSystemEventTrigger(
            "before", "shutdown", lambda: DeferredList([each.close_idle_sessions() for each in [*routers]])
        )
    _routers_of[reactor].add(router)


def _installed_reactor() -> Any:
    from twisted.internet import reactor

    if _get_running_loop() is not None and _must_be_started(reactor):
        raise RuntimeError("this client is for Twisted's reactor, which does not run: use twisted_kv.asyncio")
    return reactor


def _must_be_started(reactor: Any) -> bool:
    """Return whether the reactor is idle until it is started. The asyncio reactor and a Clock work without that."""
    if getattr(reactor, "running", True) is not False:
        return False
    return not isinstance(reactor, AsyncioSelectorReactor)


def _warn_unless_started(reactor: Any, network: PBNetwork) -> None:
    """Warn at exit if the program made calls but never started the reactor, since the calls may seem to have worked."""
    made = ref(network)

    def warn() -> None:
        if (used := made()) is not None and used.is_connecting:
            text = "the reactor never ran, so no call was sent: programs without Twisted use twisted_kv.blocking"
            warnings.warn(text, RuntimeWarning, stacklevel=1)

    atexit.register(warn)
    reactor.callWhenRunning(atexit.unregister, warn)


def _show_unless_logged(event: LogEvent) -> None:
    """Write a warning about a lost guarantee to standard error, if the program has not set up logging."""
    if event.get("event") not in GUARANTEES_GIVEN_UP or has_log_begun():
        return
    # Events of asyncio and blocking clients are passed to this logger (adapters/client_log).
    handlers = [*logging.getLogger("twisted_kv").handlers, *logging.getLogger().handlers]
    is_logged = current_loop() and any(not isinstance(each, logging.NullHandler) for each in handlers)
    if not is_logged and sys.stderr is not None:
        sys.stderr.write(f"twisted-kv: {formatEvent(event)}\n")
