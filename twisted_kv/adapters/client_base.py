"""The base class of the asyncio and blocking clients, which stores the arguments for creating a Deferred client."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Generic, cast

from twisted.internet.task import Clock

from twisted_kv.adapters.asyncio_reactor import C_co, LoopClient
from twisted_kv.adapters.signatures import ClientOptions
from twisted_kv.client.calls.key_calls import KeyCalls, share_topic_keeps
from twisted_kv.settings.credentials import preload_tls
from twisted_kv.transport.endpoints import Endpoints

preload_tls()


class ClientBase(Generic[C_co]):
    """Wraps a Deferred client, which is made at the first call.

    It can be pickled, for a process of ``multiprocessing``: there it has its own connections and sessions.

    Args:
        make: class of the Deferred client.
    """

    def __init__(self, make: Callable[..., C_co], controllers: Endpoints | None, options: ClientOptions) -> None:
        path = options.get("credentials")
        if isinstance(path, str | os.PathLike) and (name := os.fspath(path)) and not name.startswith("~"):
            # The file is read again at the first call and after a fork, when the working directory may have changed.
            options["credentials"] = str(Path(name).absolute())
        self._make = partial(make, controllers, **options)
        self._reset()

    def _reset(self) -> None:
        # Validates arguments. Nothing runs, since this clock never advances.
        self._validator = self._make(Clock())
        self._client: LoopClient[C_co] | None = None
        self._closed = False

    def _make_client(self, reactor: Any) -> C_co:
        """Make the Deferred client. It shares what the validator has learned from the calls that make no request."""
        client: Any = self._make(reactor)
        if isinstance(self._validator, KeyCalls):
            share_topic_keeps(self._validator, client)
        return cast("C_co", client)

    def __getstate__(self) -> dict[str, Any]:
        used = ("_validator", "_client", "_closed", "_thread")
        return {name: value for name, value in self.__dict__.items() if name not in used}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._reset()
