"""Looks up host names with the system's resolver, in separate threads.

``getaddrinfo`` blocks, cannot be cancelled, and takes up to a minute if the name servers do not answer. There is
therefore at most one lookup per name at a time. If a lookup is slow or fails, the name's last known addresses are used.
Every new connection starts a lookup, so that changed addresses are found.
"""

import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, zip_longest
from typing import Any, ClassVar, Final
from weakref import WeakValueDictionary

from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.internet.error import DNSLookupError
from twisted.internet.interfaces import (
    IDelayedCall,
    IHostnameResolver,
    IHostResolution,
    IProtocolFactory,
    IReactorFromThreads,
    IReactorPluggableNameResolver,
    IReactorTCP,
    IReactorTime,
    IResolutionReceiver,
    IStreamClientEndpoint,
)
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.python.threadpool import ThreadPool
from zope.interface import implementer

from twisted_kv.common.scheduling.tasks import Timer

LATE_SECONDS: Final = 0.5
"""A lookup that takes longer than this is late, and the previously found addresses are used in the meantime."""

NEXT_ADDRESS_SECONDS: Final = 0.25
"""The head start of a connection attempt over the attempt for the next address."""

THREADS_MAX: Final = 32
FAILING_MAX: Final = 16
"""The maximum number of threads for names whose last lookup failed, so that they cannot use all threads."""

NAMES_MAX: Final = 1024
"""The maximum number of names whose addresses are cached."""

Addresses = tuple[tuple[int, tuple[Any, ...]], ...]
"""Pairs of an address family and a socket address without its port: (host,) or (host, flow, scope)."""

_KINDS: Final[dict[int, type[IPv4Address | IPv6Address]]] = {
    socket.AF_INET: IPv4Address,
    socket.AF_INET6: IPv6Address,
}


class _DaemonPool(ThreadPool):
    """A thread pool that does not delay process exit."""

    threadFactory = staticmethod(partial(ThreadPool.threadFactory, daemon=True))  # type: ignore[assignment]


@implementer(IHostnameResolver)
class Resolver:
    """Looks up names for one reactor.

    Attributes:
        users: the number of users that have not closed it.

    Args:
        reactor: an IReactorTime and IReactorFromThreads.
    """

    log: ClassVar[Logger] = Logger(__name__)

    def __init__(self, reactor: Any) -> None:
        self.users = 1
        self._reactor = reactor
        self._known: dict[str, Addresses] = {}
        # The names with a queued or running lookup, and the calls that are waiting for each.
        self._waiting: dict[str, list[Deferred[Addresses]]] = {}
        self._queued: list[str] = []
        self._running: set[str] = set()
        self._failing: dict[str, None] = {}  # names whose last look-up failed
        self._late: set[str] = set()
        self._timers: dict[str, IDelayedCall] = {}

    def addresses(self, name: str) -> Deferred[Addresses]:
        """Fire with a host's addresses, which are empty if no lookup has ever found one.

        If the Deferred is canceled, it fails with DNSLookupError, and the lookup continues for other callers.
        """
        if isIPAddress(name):
            return succeed(((socket.AF_INET, (name,)),))
        if isIPv6Address(name):
            return succeed(((socket.AF_INET6, (name, 0, 0)),))
        if name in self._late:
            return succeed(self._known.get(name, ()))

        def cancelled(answer: Deferred[Addresses]) -> None:
            if answer in self._waiting.get(name, ()):
                self._waiting[name].remove(answer)
            answer.errback(DNSLookupError(f"the look-up of {name} has not ended yet"))

        answer: Deferred[Addresses] = Deferred(cancelled)
        if name in self._known and name not in self._timers:
            self._timers[name] = self._reactor.callLater(LATE_SECONDS, self._is_late, name)
        if name in self._waiting:
            self._waiting[name].append(answer)
        else:
            self._waiting[name] = [answer]
            self._queued.append(name)
            self._begin()
        return answer

    def resolveHostName(
        self,
        resolutionReceiver: IResolutionReceiver,
        hostName: str,
        portNumber: int = 0,
        addressTypes: Sequence[type[Any]] | None = None,
        transportSemantics: str = "TCP",
    ) -> IHostResolution:
        """See IHostnameResolver."""
        resolution = _Resolution(hostName)
        resolutionReceiver.resolutionBegan(resolution)
        wanted = tuple(addressTypes or _KINDS.values())

        def found(addresses: Addresses) -> None:
            for family, (host, *rest) in addresses:
                if _KINDS[family] in wanted:
                    address: Any = _KINDS[family]
                    resolutionReceiver.addressResolved(address(transportSemantics, host, portNumber, *rest))
            resolutionReceiver.resolutionComplete()

        self.addresses(hostName).addCallback(found)
        return resolution

    def close(self) -> None:
        """Cancel all timers, if this is the last user. Running look-ups end by themselves."""
        self.users -= 1
        if self.users:
            return
        for name in self._queued:
            del self._waiting[name]
            self._late.discard(name)
        self._queued.clear()
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()

    def _begin(self) -> None:
        """Start queued lookups while threads are available."""
        for name in self._queued[:]:
            failing = [other for other in self._running if other in self._failing]
            if len(self._running) >= THREADS_MAX or (name in self._failing and len(failing) >= FAILING_MAX):
                continue
            self._queued.remove(name)
            self._running.add(name)
            # Use one pool per lookup, so that its thread exits afterwards even if the reactor has stopped.
            pool = _DaemonPool(0, 1, f"twisted-kv looks up {name}")
            ended = partial(self._reactor.callFromThread, self._ended, name)
            try:
                pool.start()
                pool.callInThread(_look_up, name, ended)
                pool.adjustPoolsize(0, 0)
            except RuntimeError as error:  # the system allows no more threads right now
                ended((), str(error))

    def _is_late(self, name: str) -> None:
        del self._timers[name]
        self._late.add(name)
        waiting, self._waiting[name] = self._waiting[name], []
        self._answer(name, waiting)

    def _ended(self, name: str, found: Addresses, error: str) -> None:
        """Handle the result of a lookup. ``error`` applies only if it found nothing."""
        self._running.remove(name)
        self._late.discard(name)
        if name in self._timers:
            self._timers.pop(name).cancel()
        if found:
            self._failing.pop(name, None)
            _store(self._known, name, found)
        else:
            self._failed(name, error)
        self._answer(name, self._waiting.pop(name))
        self._begin()

    def _failed(self, name: str, error: str) -> None:
        if name in self._known and name not in self._failing:
            self.log.warn(
                "{name} cannot be looked up: {error}; its last known address is used",
                event="name_lookup_failed",
                name=name,
                error=error,
            )
        _store(self._failing, name, None)

    def _answer(self, name: str, waiting: Sequence[Deferred[Addresses]]) -> None:
        for answer in waiting:
            if not answer.called:  # an earlier callback may have canceled it
                answer.callback(self._known.get(name, ()))


@implementer(IHostResolution)
class _Resolution:
    """A lookup, in the form that Twisted's endpoints expect."""

    def __init__(self, name: str) -> None:
        self.name = name

    def cancel(self) -> None:
        """Do nothing, because the system's resolver cannot be stopped."""


@implementer(IStreamClientEndpoint)
class NameEndpoint:
    """Connects to a host by its name, which is looked up for each connection.

    Args:
        dial: creates the endpoint for an IP address.
    """

    def __init__(self, resolver: Resolver, name: str, dial: Callable[[str], IStreamClientEndpoint]) -> None:
        self._resolver = resolver
        self._name = name
        self._dial = dial

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[Any]:
        """Connect to the first address that accepts. IPv4 and IPv6 addresses alternate, starting with IPv4."""

        def dial(addresses: Addresses) -> Deferred[Any]:
            if not addresses:
                raise DNSLookupError(f"no address is known for {self._name}")
            by_family = [[host for family, (host, *_) in addresses if family == each] for each in _KINDS]
            hosts = [*filter(None, chain(*zip_longest(*by_family)))]
            race = _AddressRace(self._resolver._reactor, hosts, lambda host: self._dial(host).connect(protocolFactory))
            return race.result

        return self._resolver.addresses(self._name).addCallback(dial)


class _AddressRace:
    """Connects to several addresses with staggered starts, and keeps the first connection ("Happy Eyeballs").

    Twisted's HostnameEndpoint does the same for ``tls:`` endpoints. However, it waits for its full delay even after a
    connection is refused, which would slow down the detection of a dead server.

    Attributes:
        result: fires with the connected protocol, or fails with the error of the first address.
    """

    def __init__(self, clock: IReactorTime, hosts: Sequence[str], connect: Callable[[str], Deferred[Any]]) -> None:
        self._hosts = hosts
        self._connect = connect
        self._timer = Timer(clock)
        self._attempts: list[Deferred[Any]] = []
        self._failures: dict[int, Failure] = {}
        self.result: Deferred[Any] = Deferred()
        self.result.addBoth(self._stop)
        self._try_next()

    def _try_next(self) -> None:
        self._timer.stop()
        index = len(self._attempts)
        if index + 1 < len(self._hosts):
            self._timer.start(NEXT_ADDRESS_SECONDS, self._try_next)
        self._attempts.append(attempt := maybeDeferred(self._connect, self._hosts[index]))
        attempt.addCallbacks(self.result.callback, self._on_failed, errbackArgs=(index,))

    def _on_failed(self, failure: Failure, index: int) -> None:
        if self.result.called:
            return
        self._failures[index] = failure
        if len(self._attempts) < len(self._hosts):
            self._try_next()
        elif len(self._failures) == len(self._hosts):
            self.result.errback(self._failures[0])

    def _stop(self, result: Any) -> Any:
        self._timer.stop()
        for attempt in self._attempts:
            attempt.cancel()
        return result


@implementer(IReactorPluggableNameResolver, IReactorTCP, IReactorTime)
class ResolvingReactor:
    """A reactor proxy with a different resolver, for Twisted's HostnameEndpoint. The real reactor is unchanged."""

    def __init__(self, reactor: Any, resolver: Resolver) -> None:
        self._reactor = reactor
        self.nameResolver = resolver
        # TLS uses these for each write.
        self.callLater = reactor.callLater
        self.seconds = reactor.seconds

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reactor, name)


_shared: WeakValueDictionary[int, Resolver] = WeakValueDictionary()
"""The resolvers, by the ``id`` of their reactor, which they keep alive."""


def shared_resolver(reactor: Any) -> Resolver | None:
    """Return this reactor's shared Resolver, which the caller must close.

    Return None if the reactor's own resolver should be used instead. That is the case if the program has installed a
    custom resolver, or if the reactor does not support threads.
    """
    resolver = getattr(reactor, "nameResolver", None)
    if not isinstance(resolver, Resolver):
        # Twisted's resolver class is private, so compare it by name. Nothing then breaks if it is removed.
        if type(resolver).__name__ != "GAIResolver" or not IReactorFromThreads.providedBy(reactor):
            return None
        resolver = _shared.get(id(reactor))
    if resolver is None:
        resolver = _shared[id(reactor)] = Resolver(reactor)
    else:
        resolver.users += 1
    return resolver


def _look_up(name: str, done: Callable[[Addresses, str], None]) -> None:
    """Look up a name in a thread, and report its addresses or the error."""
    error = "it has no address"
    try:
        found = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as raised:
        found, error = [], getattr(raised, "strerror", None) or str(raised)
    addresses = tuple(
        (int(family), (sockaddr[0], *sockaddr[2:])) for family, _, _, _, sockaddr in found if family in _KINDS
    )
    with suppress(RuntimeError, OSError):  # The reactor was closed meanwhile.
        done(addresses, error)


def _store(names: dict[str, Any], name: str, value: Any) -> None:
    """Store a value for a name, keeping only the newest NAMES_MAX names."""
    names.pop(name, None)
    while len(names) >= NAMES_MAX:
        del names[next(iter(names))]
    names[name] = value
