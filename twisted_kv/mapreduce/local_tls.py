"""TLS for a job's local Dask cluster, with a workaround for CPython issue 148594.

After a broken pipe, OpenSSL 3.4 and later keep an error in the thread's error queue, and Python does not clear it.
Every other TLS connection in that thread then fails as soon as it has to wait for data. One closed connection can
therefore disconnect the scheduler from all its workers and from the driver.
"""

import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from distributed import Security


class LocalSecurity(Security):
    """Dask's TLS settings, with sockets that ignore the errors of other connections."""

    def get_connection_args(self, role: str) -> dict[str, Any]:
        return _with_own_sockets(super().get_connection_args(role))

    def get_listen_args(self, role: str) -> dict[str, Any]:
        return _with_own_sockets(super().get_listen_args(role))


def _with_own_sockets(arguments: dict[str, Any]) -> dict[str, Any]:
    arguments["ssl_context"].sslsocket_class = _Socket
    return arguments


class _Socket(ssl.SSLSocket):
    def read(self, *args: Any, **kwargs: Any) -> bytes:
        return _ignoring_stale_errors(super().read, *args, **kwargs)

    def send(self, *args: Any, **kwargs: Any) -> int:
        return _ignoring_stale_errors(super().send, *args, **kwargs)


def _ignoring_stale_errors[T](call: Callable[..., T], *args: Any, **kwargs: Any) -> T:
    """Retry a failed call once with an empty error queue. A connection that is really broken fails again."""
    try:
        return call(*args, **kwargs)
    except ConnectionError:
        # Python has no function that clears the queue, but it does so when it rejects a list of ciphers.
        with suppress(ssl.SSLError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("no such cipher")
        return call(*args, **kwargs)
