"""Parsing of endpoint strings."""

import socket

import pytest
from twisted.internet.endpoints import _SystemdParser
from twisted.internet.protocol import Factory
from twisted.internet.testing import MemoryReactorClock
from twisted.python.systemd import ListenFDs

from twisted_kv.transport.endpoints import (
    check_endpoint,
    check_secured,
    client_endpoint,
    is_plain_tcp,
    loopback_only,
    server_endpoint,
    split_list,
)


@pytest.mark.parametrize(
    ("text", "endpoints"),
    [
        ("", []),
        ("tcp:a:1", ["tcp:a:1"]),
        ("tcp:a:1,tcp:b:2", ["tcp:a:1", "tcp:b:2"]),
        (r"unix:/tmp/a\,b,tcp:b:2", [r"unix:/tmp/a\,b", "tcp:b:2"]),
        ("tcp:a:1,", ["tcp:a:1", ""]),
        (r"tcp:\:\:1:7001", [r"tcp:\:\:1:7001"]),
    ],
)
def test_a_list_is_split_at_unescaped_commas(text, endpoints):
    assert split_list(text) == endpoints


@pytest.mark.parametrize(
    "text",
    [
        "tcp:127.0.0.1:7001",
        "tcp:host=db.example:port=1",
        "tcp:h:1:timeout=3",
        "tcp:h:65535",
        "unix:/tmp/x",
        r"tcp:\:\:1:7",
        "tcp:[::1]:7",
        "tcp:host=[fe80::1%eth0]:port=7",
        "tls:[2001:db8::1]:7",
    ],
)
def test_valid_client_endpoints(text):
    check_endpoint(text)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "nonsense",
        "tcp",
        "tcp:",
        "tcp:h",
        "tcp:h:x",
        "tcp:h:0",
        "tcp:h:65536",
        "tcp::7001",
        "tcp:h:1:bogus=2",
        "foo:h:1",
    ],
)
def test_invalid_client_endpoints_are_refused_with_a_line_that_contains_them(text):
    with pytest.raises(ValueError) as raised:
        check_endpoint(text)
    assert repr(text) in str(raised.value) and "\n" not in str(raised.value)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("tcp:foo", "write tcp:HOST:PORT"),
        ("tcp", "write tcp:HOST:PORT"),
        ("tcp:foo:bar", "'bar' is not a number; write tcp:HOST:PORT"),
        ("http://foo:7000", "write tcp:HOST:PORT, tls:HOST:PORT or unix:PATH"),
        ("localhost", "write tcp:HOST:PORT, tls:HOST:PORT or unix:PATH"),
        ("tls:foo", "write tls:HOST:PORT"),
        ("unix", "write unix:PATH"),
        ("tcp:foo:1:bar=2", "write tcp:HOST:PORT"),
        ("ssl:foo", "it has too few or too many parts, or one that ssl does not accept"),
        ("127.0.0.1:7000", "write tcp:127.0.0.1:7000, or tls:127.0.0.1:7000"),
        ("[::1]:7000", "write tcp:[::1]:7000, or tls:[::1]:7000"),
        ("tls:::1:7000", "write tls:HOST:PORT; an IPv6 address is written in brackets: tls:[::1]:7001"),
        ("tcp:::1:7000", "write tcp:HOST:PORT; an IPv6 address is written in brackets: tcp:[::1]:7001"),
    ],
)
def test_errors_contain_the_expected_form(text, reason):
    with pytest.raises(ValueError, match="bad endpoint") as caught:
        check_endpoint(text)
    assert str(caught.value) == f"bad endpoint {text!r}: {reason}"


def test_a_missing_tls_library_is_reported(monkeypatch):
    """Without the extra ``tls``, Twisted's parsers raise a NameError."""
    monkeypatch.delattr("twisted.internet.endpoints.optionsForClientTLS")
    with pytest.raises(ValueError, match=r"bad endpoint 'tls:localhost:7000': TLS needs pyOpenSSL .*twisted-kv\[tls\]"):
        client_endpoint(None, "tls:localhost:7000")


def test_invalid_endpoints_are_always_a_value_error():
    """Twisted's parsers raise TypeError, NameError, ModuleNotFoundError and others."""
    for text in ("tcp:x", "tcp:1:bogus=3", "unix", "nowhere:1", "ssl:443:privateKey=/nowhere"):
        with pytest.raises(ValueError, match="bad endpoint"):
            server_endpoint(None, text)
    with pytest.raises(ValueError, match="bad endpoint"):
        client_endpoint(None, "tcp:h")


@pytest.mark.parametrize(
    ("text", "loopback"),
    [
        ("tcp:7001:interface=127.0.0.1", True),
        ("tcp:7001:127.0.0.1", True),
        ("tcp:port=7001:interface=localhost", True),
        (r"tcp6:7001:interface=\:\:1", True),
        ("tcp:7001:interface=[::1]", True),
        ("tcp:7001:interface=[::]", False),
        ("ssl:7001:interface=127.0.0.1", True),
        ("unix:/run/kv.sock", True),
        ("tcp:7001", False),
        ("tcp:7001:interface=", False),
        ("tcp:7001:interface=0.0.0.0", False),
        ("tcp:7001:interface=10.0.0.5", False),
        ("tcp:7001:0.0.0.0", False),
        (r"tcp6:7001:interface=\:\:", False),
        ("ssl:7001:127.0.0.1", False),
        ("systemd:domain=INET:index=0", False),
        ("tls:/certs:7001", False),
        ("", False),
    ],
)
def test_which_listeners_are_on_loopback_only(text, loopback):
    """``tcp:PORT`` listens on all interfaces. Unknown forms do not count as loopback."""
    assert loopback_only(text) is loopback


@pytest.mark.parametrize("text", [r"tcp:a\=b:5", r"tcp:\=:5", r"tcp:host=h:port=\5", r"tcp:h:\5"])
def test_needless_escapes_are_refused(text):
    """Found by fuzzing: an escaped "=" in a host caused an IndexError."""
    with pytest.raises(ValueError, match="bad endpoint"):
        check_endpoint(text)


@pytest.mark.parametrize(
    ("text", "backlog"),
    [
        ("tcp:7001", 1024),
        ("tcp:7001:interface=127.0.0.1", 1024),
        (r"tcp6:7001:interface=\:\:1", 1024),
        ("tcp:7001:backlog=7", 7),
        ("tcp:7001:127.0.0.1:9", 9),
        ("unix:/run/kv", 1024),
    ],
)
def test_the_backlog_of_a_listener(text, backlog):
    """With Twisted's default of 50, some of 64 Clerks that connect at once have to retry after a second."""
    assert server_endpoint(None, text)._backlog == backlog


@pytest.mark.parametrize(
    ("family", "address", "loopback"),
    [
        (socket.AF_INET, ("127.0.0.1", 0), True),
        (socket.AF_INET, ("0.0.0.0", 0), False),
        (socket.AF_UNIX, "\0twisted-kv-test-endpoints", True),
    ],
)
def test_whether_a_socket_of_systemd_is_on_loopback(family, address, loopback, monkeypatch):
    with socket.socket(family) as bound:
        bound.bind(address)
        monkeypatch.setattr(_SystemdParser, "_sddaemon", ListenFDs([bound.fileno()], ["kv"]))
        domain = family.name.removeprefix("AF_")
        assert loopback_only(f"systemd:domain={domain}:name=kv") is loopback
        assert loopback_only(f"systemd:domain={domain}:index=0") is loopback
        assert loopback_only(f"systemd:domain={domain}:name=other") is False
        assert bound.fileno() >= 0
        assert bound.getsockname()  # still open


def test_credentials_require_a_tls_endpoint():
    check_secured("tls:h:1")
    for text, reason in (
        ("tcp:h:1", "credentials need TLS, so write tls:HOST:PORT"),
        ("unix:/x", "credentials need TLS"),
        ("tls:h", "bad endpoint"),
    ):
        with pytest.raises(ValueError, match=reason):
            check_secured(text)


def test_which_listeners_can_use_tls(monkeypatch):
    assert all(map(is_plain_tcp, ("tcp:7001", "tcp:7001:interface=10.0.0.1", "tcp6:7001")))
    assert not any(map(is_plain_tcp, ("unix:/run/kv", "ssl:7001", "tls:7001", "systemd:domain=UNIX:index=0")))


def test_ipv6_addresses_in_brackets():
    reactor = MemoryReactorClock()
    client_endpoint(reactor, "tcp:[::1]:7001").connect(Factory())
    server_endpoint(reactor, "tcp:7001:interface=[::1]").listen(Factory())
    assert reactor.tcpClients[0][:2] == ("::1", 7001)
    assert (reactor.tcpServers[0][0], reactor.tcpServers[0][3]) == (7001, "::1")


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("tls:h:7001", {}),
        ("tls:host=h:port=7001", {}),
        ("tls:h:port=7001:timeout=5", {"timeout": 5}),
        ("tls:h:7001:5", {"timeout": 5}),
        ("tls:h:7001:bindAddress=[::1]", {"bindAddress": "::1"}),
    ],
)
def test_the_credentials_are_used_with_all_forms_of_an_endpoint(text, options):
    """Twisted's own TLS trusts the authorities of the system, not that of the cluster."""

    class Security:
        client_endpoint = staticmethod(lambda reactor, host, port, **options: (host, port, options))

    assert client_endpoint(None, text, Security()) == ("h", 7001, options)


def test_ipv6_addresses_in_brackets_with_tls():
    class Security:
        client_endpoint = staticmethod(lambda reactor, host, port: (host, port))

    assert client_endpoint(None, "tls:[::1]:7001", Security()) == ("::1", 7001)


def test_a_unix_path_keeps_its_brackets():
    reactor = MemoryReactorClock()
    client_endpoint(reactor, "unix:/run/[a]").connect(Factory())
    assert reactor.unixClients[0][0] == "/run/[a]"


@pytest.mark.parametrize("text", ["tls:127.0.0.1:1", "tls:[::1]:7001", "tls:KV-1.example.org:7001"])
def test_ordinary_tls_endpoints_are_checked_without_a_search_for_plugins(text, monkeypatch):
    check_endpoint(text)
    monkeypatch.delattr("twisted.internet.endpoints.getPlugins")
    check_secured(text)


@pytest.mark.parametrize(
    "rest", ["a:0", "a:65536", "a:x", ":1", "a", "-a:1", "a-:1", "a..b:1", "ab--c:1", "a b:1", "a" * 64 + ":1", "a:1:x"]
)
def test_invalid_tls_endpoints_are_rejected_with_and_without_credentials(rest):
    for check in (check_endpoint, check_secured):
        with pytest.raises(ValueError, match="bad endpoint"):
            check(f"tls:{rest}")
