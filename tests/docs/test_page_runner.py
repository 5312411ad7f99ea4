"""The free ports with which pages are run (``pages.with_free_ports``)."""

import re
import socket

import pytest

from tests.docs.page_runner import with_free_ports


def ports_of(page: str) -> list[int]:
    return [int(port) for port in re.findall(r"\d+", with_free_ports(page))]


def test_ports_are_reserved_for_the_servers() -> None:
    """Other programs cannot bind them. Servers that set SO_REUSEADDR can, as Twisted does."""
    ports = ports_of("tcp:7001 tcp:7002 tcp:7401")
    assert len(ports) == 3
    for port in ports:
        with socket.socket() as other, pytest.raises(OSError):
            other.bind(("127.0.0.1", port))
        for _ in ("started", "started again"):
            with socket.create_server(("127.0.0.1", port)), socket.create_connection(("127.0.0.1", port)):
                pass


def test_two_pages_share_no_port() -> None:
    page = "tcp:7001 tcp:7401"
    assert not set(ports_of(page)) & set(ports_of(page))
