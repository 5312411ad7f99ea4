"""Parses and checks Twisted endpoint strings, such as ``tcp:host:port``, ``tls:host:port`` and ``unix:path``."""

import ipaddress
import os
import re
import socket
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.endpoints import clientFromString, quoteStringArgument, serverFromString
from twisted.internet.interfaces import IReactorPluggableNameResolver, IStreamClientEndpoint, IStreamServerEndpoint
from zope.interface import implementer

from twisted_kv.errors import StartRefused
from twisted_kv.transport.resolver import NameEndpoint, Resolver, ResolvingReactor
lazy from twisted_kv.transport.tls_host_names import HostCheckingEndpoint


class ITlsClient(Protocol):
    """The client side of the TLS settings (transport/tls)."""

    def client_endpoint(self, reactor: Any, host: str, port: int, **options: Any) -> IStreamClientEndpoint: ...


_COMMA = re.compile(r"(?<!\\),")
_COLON = re.compile(r"(?<!\\):")
_BRACKETED = re.compile(r"(?<=[:=])\[([0-9A-Za-z:.%_-]+)\](?=:|$)")
"""An IPv6 address in brackets, as in URLs. Twisted requires a backslash before each colon instead."""
INT_ERROR: Final = re.compile(r"invalid literal for int\(\) with base \d+: (.*)")
"""Matches Python's error message for a string that is not a number."""
_WITHOUT_KIND = re.compile(r"(\[[^]]+\]|[^:]+):\d+")
_HOST_LABEL = re.compile(r"[0-9A-Za-z](?:[0-9A-Za-z]|-(?=[0-9A-Za-z])){0,62}")
_HOST_CHARACTERS_MAX: Final = 253

_SHAPES: Final = {"tcp": "tcp:HOST:PORT", "tls": "tls:HOST:PORT", "unix": "unix:PATH"}
"""The usual forms of client endpoints, for messages."""

TLS_SERVERS: Final = ("ssl", "tls")
"""The server endpoint types that provide TLS themselves, with their own certificates."""

_TLS_WORDS: Final = ("host", "port", "timeout", "bindAddress")
"""The arguments of a ``tls:`` endpoint that are not about certificates, in Twisted's order."""

TLS_MISSING: Final = "TLS needs pyOpenSSL and service-identity: python -m pip install 'twisted-kv[tls]'"

BACKLOG: Final = 1024
"""The default accept backlog. With Twisted's default of 50, additional clients would wait for a second."""


Endpoints = str | Sequence[str]
"""Client endpoint strings, as a sequence or as one comma-separated string."""


@implementer(IReactorPluggableNameResolver)
class _UnusedReactor:
    """A placeholder reactor for parsing an endpoint without connecting to it.

    It has a ``nameResolver`` attribute, because Twisted warns about a reactor without one.
    """

    nameResolver: Any = None

    def installNameResolver(self, resolver: Any) -> Any:
        raise AssertionError("an endpoint that is only checked looks up no name")


class IServerTls(Protocol):
    """A certificate with its key."""

    def server_endpoint(self, endpoint: IStreamServerEndpoint) -> IStreamServerEndpoint: ...


def split_list(text: str) -> list[str]:
    r"""Split a list of endpoints at unescaped commas.

    >>> split_list(r"tcp:a:1,unix:/tmp/x\,y,tcp:b:2")
    ['tcp:a:1', 'unix:/tmp/x\\,y', 'tcp:b:2']
    """
    return _COMMA.split(text) if text else []


def check_endpoint(text: str) -> None:
    """Check a client endpoint.

    Raises:
        ValueError: the endpoint is invalid. The message is a single line.
    """
    client_endpoint(_UnusedReactor(), text)
    _check_host_and_port(text)


def _check_host_and_port(text: str) -> None:
    kind, positional, named = _split(text)
    if kind in ("tcp", "tls"):
        try:
            host = named["host"] if "host" in named else positional.pop(0)
            port = int(named["port"] if "port" in named else positional.pop(0))
        except IndexError, ValueError:  # a host with an escaped "=", a port with any other escape
            host, port = "", 0
        if host.startswith("//"):
            raise ValueError(f"bad endpoint {text!r}: it is written without //, as {kind}:{host[2:] or 'HOST'}:{port}")
        if not host or not 0 < port < 1 << 16:
            raise ValueError(f"bad endpoint {text!r}: it needs a host, and a port from 1 to 65535")


def check_secured(text: str) -> None:
    """Check that a client endpoint is valid and uses TLS, so that credentials are sent only to a verified server.

    Raises:
        ValueError: as for ``check_endpoint``, or it does not use TLS.
    """
    # Twisted's parser for "tls" searches all plugin directories on each use, which costs more than a handshake.
    (_check_host_and_port if _is_ordinary_tls(text) else check_endpoint)(text)
    if _split(text)[0] != "tls":
        raise ValueError(f"bad endpoint {text!r}: credentials need TLS, so write tls:HOST:PORT")


def _is_ordinary_tls(text: str) -> bool:
    """Return whether an endpoint is ``tls:HOST:PORT`` with an IP address or a host name that is certainly valid."""
    kind, positional, named = _split(text)
    if kind != "tls" or named or len(positional) != 2 or not positional[1].isdecimal():
        return False
    host = positional[0].replace("\\:", ":")
    is_name = len(host) <= _HOST_CHARACTERS_MAX and all(map(_HOST_LABEL.fullmatch, host.split(".")))
    return is_name or (host.isascii() and isIPv6Address(host))


def client_endpoint(
    reactor: Any, text: str, security: ITlsClient | None = None, resolver: Resolver | None = None
) -> IStreamClientEndpoint:
    """Return the endpoint to connect to.

    Args:
        security: the TLS settings for ``tls:HOST:PORT``. If it is None, Twisted connects, trusting the system's CAs.
        resolver: looks up host names. If it is None, the reactor does.
    Raises:
        ValueError: as for ``check_endpoint``, or for ``check_secured`` if ``security`` is given.
    """
    if security is not None:
        check_secured(text)
    kind, positional, named = _split(text)
    if resolver is not None and kind == "tls":
        reactor = ResolvingReactor(reactor, resolver)
    words = dict(zip((*_TLS_WORDS, "certificate"), positional, strict=False)) | named
    # An endpoint with arguments such as certificate or trustRoots does not use the credentials' certificates.
    if security is not None and kind == "tls" and words.keys() <= {*_TLS_WORDS}:
        host, port, options = words["host"], words["port"], _connection_options(words)
        if not port.isdecimal():
            raise ValueError(f"bad endpoint {text!r}: {port!r} is not a port number")
        return security.client_endpoint(reactor, host.replace("\\:", ":"), int(port), **options)
    endpoint: IStreamClientEndpoint = _parse(_client, reactor, text)
    if resolver is not None and kind in ("tcp", "ssl"):
        name = named["host"] if "host" in named else positional[0]
        if "\\" not in name and not isIPAddress(name):
            endpoint = NameEndpoint(resolver, name, partial(_with_address, reactor, text, name))
    if certified := {"tls": words.get("host"), "ssl": named.get("hostname")}.get(kind):
        return HostCheckingEndpoint(endpoint, certified.replace("\\:", ":"))
    return endpoint


def _connection_options(words: Mapping[str, str]) -> dict[str, Any]:
    """Convert an endpoint's optional arguments to keyword arguments for Twisted's HostnameEndpoint."""
    options: dict[str, Any] = {"timeout": int(words["timeout"])} if "timeout" in words else {}
    if "bindAddress" in words:
        options["bindAddress"] = words["bindAddress"].replace("\\:", ":")
    return options


def _client(reactor: Any, text: str) -> Any:
    kind, positional, named = _split(text)
    if kind == "tls" and len(positional) == 2 and "\\:" in positional[0] and "endpoint" not in named:
        # Twisted rejects an IPv6 address here, but accepts it in the "endpoint" argument.
        text += ":endpoint=" + quoteStringArgument(":".join(["tcp", *positional]))
    return clientFromString(reactor, text)


def _with_address(reactor: Any, text: str, name: str, address: str) -> IStreamClientEndpoint:
    """Return the endpoint with an IP address instead of the host name."""
    kind, *words = _COLON.split(text)
    host = next(place for place, word in enumerate(words) if word in (name, f"host={name}"))
    words[host] = words[host].removesuffix(name) + quoteStringArgument(address)
    endpoint: IStreamClientEndpoint = clientFromString(reactor, ":".join([kind, *words]))
    return endpoint


def server_endpoint(reactor: Any, text: str) -> IStreamServerEndpoint:
    """Return the endpoint to listen on.

    Raises:
        ValueError: as for ``check_endpoint``.
    """
    endpoint: IStreamServerEndpoint = _parse(_server, reactor, text)
    return endpoint


async def bind_option(option: str, text: str, factory: Any, reactor: Any, security: IServerTls | None) -> Any:
    """Listen on the server endpoint given by an option, and return the port. Raises StartRefused."""
    try:
        server = server_endpoint(reactor, text)
        return await (server if security is None else security.server_endpoint(server)).listen(factory)
    except Exception as error:
        raise StartRefused(f"cannot listen on {option} {text}: {error}") from error


def _server(reactor: Any, text: str) -> Any:
    kind, positional, named = _split(text)
    roomy = kind in ("tcp", "tcp6", "ssl", "unix") and len(positional) == 1 and "backlog" not in named
    return serverFromString(reactor, f"{text}:backlog={BACKLOG}" if roomy else text)


def is_plain_tcp(text: str) -> bool:
    """Return whether a server endpoint can be used with TLS, so that clients reach it as ``tls:HOST:PORT``.

    >>> is_plain_tcp("tcp:7001"), is_plain_tcp("unix:/run/kv"), is_plain_tcp("tls:7001")
    (True, False, False)
    """
    kind = _split(text)[0]
    if kind == "systemd":
        return isinstance(_socket_address(text), tuple)
    return kind not in ("unix", *TLS_SERVERS)


def loopback_only(text: str) -> bool:
    """Return whether a server endpoint can be reached only from this machine, or False if that is unknown.

    >>> loopback_only("tcp:7001:interface=127.0.0.1"), loopback_only("tcp:7001"), loopback_only("unix:/run/kv")
    (True, False, True)
    """
    kind, positional, named = _split(text)
    if kind == "unix":
        return True
    if kind == "systemd":
        bound = _socket_address(text)
        if not isinstance(bound, tuple):  # the path of a Unix socket
            return bound is not None
        interface = str(bound[0])
    elif kind in ("tcp", "tcp6", "ssl"):
        fallback = positional[1] if kind != "ssl" and len(positional) > 1 else ""
        interface = named.get("interface", fallback).replace("\\:", ":")
    else:
        return False
    return is_loopback(interface)


def is_loopback(host: str) -> bool:
    """Return whether a name or an address definitely refers to the local machine."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def host_name_in(text: str) -> str:
    """Return the host of a client endpoint as written, or "" if it has none.

    >>> host_name_in("tls:kv1:7001"), host_name_in("tcp:[::1]:7001"), host_name_in("unix:/run/kv")
    ('kv1', '::1', '')
    """
    kind, positional, named = _split(text)
    return named.get("host", "".join(positional[:1])).replace("\\:", ":") if kind in ("tcp", *TLS_SERVERS) else ""


def _socket_address(text: str) -> Any:
    """Return the address of a socket that systemd has bound, or None if there is none."""
    try:
        with socket.socket(fileno=os.dup(server_endpoint(None, text).fileno)) as adopted:  # type: ignore[attr-defined]
            return adopted.getsockname()
    except ValueError, OSError:
        return None


def _split(text: str) -> tuple[str, list[str], dict[str, str]]:
    """Return an endpoint's type, positional arguments and named arguments, in Twisted's syntax."""
    kind, *words = _COLON.split(_without_brackets(text))
    return kind, [word for word in words if "=" not in word], dict(word.split("=", 1) for word in words if "=" in word)


def _without_brackets(text: str) -> str:
    r"""Convert IPv6 addresses in brackets to Twisted's syntax.

    >>> _without_brackets("tcp:[::1]:7001")
    'tcp:\\:\\:1:7001'
    """
    return _BRACKETED.sub(lambda found: quoteStringArgument(found[1]), text)


def _parse(parse: Callable[[Any, str], Any], reactor: Any, text: str) -> Any:
    # Twisted's parsers and plugins raise all kinds of exceptions.
    try:
        return parse(reactor, _without_brackets(text))
    except Exception as error:
        raise ValueError(f"bad endpoint {text!r}: {_explain(error, text, parse is _client)}") from None


def _explain(error: Exception, text: str, client: bool) -> str:
    """Return what is wrong with an endpoint that Twisted rejected."""
    kind = _split(text)[0]
    shape = _SHAPES.get(kind) if client else None
    if shape and kind != "unix" and "::" in text:
        return f"write {shape}; an IPv6 address is written in brackets: {kind}:[::1]:7001"
    if isinstance(error, TypeError):
        # The exception's message would name Twisted's internal functions.
        return f"write {shape}" if shape else f"it has too few or too many parts, or one that {kind} does not accept"
    if isinstance(error, NameError):
        return TLS_MISSING  # without these packages Twisted does not define its TLS classes
    if client and _WITHOUT_KIND.fullmatch(text):
        return f"write tcp:{text}, or tls:{text}"
    if shape and isinstance(error, ValueError) and (number := INT_ERROR.fullmatch(str(error))):
        return f"{number[1]} is not a number; write {shape}"
    if client and str(error).startswith("Unknown endpoint type"):
        return "write {tcp}, {tls} or {unix}".format_map(_SHAPES)
    return str(error)
