"""The program that runs the scripts of one user (redis/lua/processes). Its standard input is a socket to the listener.

sandbox.lua decides what a script can reach. It gets functions of Python only within closures of its own, and no
attribute of a Python object can be read from Lua.
"""

from __future__ import annotations

import resource
import secrets
import signal
import socket
import sys
from contextlib import suppress
from importlib.resources import files
from typing import Any, Final

import msgspec
from lupa.lua51 import LuaMemoryError, LuaRuntime

from twisted_kv.redis.lua.libraries import Libraries

MEMORY_FACTOR: Final = 16
"""The whole process may have so many times the memory of Lua, since the libraries make copies in Python."""
RECURSION_MAX: Final = 4000
"""cjson allows 1,000 levels, and each takes a few calls."""


class _Parent:
    """The connection to the listener. The program ends with it."""

    def __init__(self) -> None:
        self._socket = socket.socket(fileno=0)
        self._file = self._socket.makefile("rb")

    def send(self, *message: Any) -> None:
        """Send a message."""
        data = msgspec.msgpack.encode(message)
        self._socket.sendall(len(data).to_bytes(4) + data)

    def receive(self) -> Any:
        """Return the next message."""
        size = int.from_bytes(self._file.read(4))
        if not size:
            signal.raise_signal(signal.SIGKILL)  # a script could catch an exception
        return msgspec.msgpack.decode(self._file.read(size))

    def call(self, protocol: int, request: Any) -> Any:
        """Return the encoded reply to a command, which is a table of Lua."""
        self.send("call", [request[place + 1] for place in range(len(request))], protocol)
        return self.receive()[0]


def _refuse_attribute(*_: object) -> None:
    raise AttributeError("scripts cannot use Python")


def main(memory_bytes: int) -> None:
    """Answer the messages of the listener."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the listener ends this process
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    with suppress(ValueError, OSError):  # not every system can limit it
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_FACTOR * max(memory_bytes, 1 << 25),) * 2)
    sys.setrecursionlimit(RECURSION_MAX)
    listener = _Parent()
    lua = LuaRuntime(
        encoding=None,
        register_eval=False,
        register_builtins=False,
        unpack_returned_tuples=True,
        attribute_filter=_refuse_attribute,
        max_memory=memory_bytes,
    )
    lua.execute(b"math.randomseed(%d)" % secrets.randbits(31))
    libraries = Libraries(lua)
    sandbox = files(__package__).joinpath("sandbox.lua").read_bytes()
    prepare, compile_, run = lua.execute(
        sandbox,
        listener.call,
        lua.table_from(libraries.functions(), recursive=True),
        libraries.null,
        memory_bytes,
        lua.set_max_memory,
        lambda error: isinstance(error, MemoryError),
    )
    while True:
        verb, *words = listener.receive()
        prepare()
        if verb == "run":
            digest, text, keys, arguments, protocol, seconds = words
            signal.setitimer(signal.ITIMER_PROF, seconds + 2)  # ends a script whose listener has died
            libraries.reset()
            try:
                reply = run(digest, text, lua.table_from(keys), lua.table_from(arguments), protocol)
            except (LuaMemoryError, MemoryError):
                reply = None
            signal.setitimer(signal.ITIMER_PROF, 0)
            listener.send("memory" if reply is None else "reply", reply)
        else:
            listener.send(compile_(*words) if verb == "compile" else b"")


if __name__ == "__main__":
    main(int(sys.argv[1]))
