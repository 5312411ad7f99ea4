"""A broken TLS connection in a job's local cluster does not affect the other connections."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from twisted_kv.mapreduce.local_tls import LocalSecurity


def connect(security):
    """Return both ends of a connection. Neither blocks."""
    server, client = socket.socketpair()
    with ThreadPoolExecutor(1) as pool:
        connecting = pool.submit(security.get_connection_args("worker")["ssl_context"].wrap_socket, client)
        accepted = security.get_listen_args("scheduler")["ssl_context"].wrap_socket(server, server_side=True)
    ends = accepted, connecting.result()
    for end in ends:
        end.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            end.recv(10)  # session tickets, whose processing would clear the error queue later
    return ends


@pytest.mark.parametrize("side", [0, 1], ids=["listening", "connecting"])
def test_a_broken_pipe_does_not_break_another_connection(side):
    security = LocalSecurity.temporary()
    healthy, (broken, closed) = connect(security), connect(security)
    with healthy[0], healthy[1], broken:
        closed.close()
        with pytest.raises(BrokenPipeError):
            broken.send(b"lost")
        with pytest.raises(ssl.SSLWantReadError):
            healthy[side].recv(10)
        healthy[1 - side].send(b"arrives")
        assert healthy[side].recv(10) == b"arrives"
