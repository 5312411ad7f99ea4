"""The program that runs scripts (redis/lua/processes). Its standard input is a socket to the listener.

sandbox.lua decides what a script can access. Python functions are exposed only inside its closures, and Lua cannot read
any attribute of a Python object.
"""

import gc
import resource
import secrets
import signal
import socket
import sys
import time
from collections import OrderedDict
from contextlib import suppress
from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final

import msgspec
from lupa.lua51 import LuaMemoryError, LuaRuntime

from twisted_kv.listeners.redis.lua.libraries import Libraries

if TYPE_CHECKING:
    from twisted_kv.listeners.redis.commands.process_commands import ProcessCommands

MEMORY_FACTOR: Final = 16
"""The process may grow by this multiple of Lua's memory limit, since the libraries make copies in Python."""
PROGRESS_CALLS: Final = 1000
"""After this many commands, the process reports progress and the listener gives the script more time."""
IDLE_BYTES_MAX: Final = 32 << 20
"""The total memory limit for the Lua states of all users except the current one."""
SANDBOX_BYTES: Final = 64 << 10
"""The approximate size of a state's Python objects."""
RECURSION_MAX: Final = 4000
"""Python's recursion limit. cjson allows 1,000 levels of nesting, and each level takes a few calls."""


class _Parent:
    """The connection to the listener. The program exits when it closes."""

    def __init__(self) -> None:
        self._socket = socket.socket(fileno=0)
        self._file = self._socket.makefile("rb")

    def send(self, *message: Any) -> None:
        """Send a message, and the processor time so far."""
        data = msgspec.msgpack.encode((*message, time.process_time()))
        self._socket.sendall(len(data).to_bytes(4) + data)

    def receive(self) -> Any:
        """Return the next message."""
        size = int.from_bytes(self._file.read(4))
        if not size:
            signal.raise_signal(signal.SIGKILL)  # a script could catch an exception
        return msgspec.msgpack.decode(self._file.read(size))


class _Aborted(Exception):
    """The listener has aborted this run of the script."""


class _ScriptCommands:
    """Executes a script's Redis commands: the first ones in the listener, and any beyond them in this process.

    Args:
        local_after: how many commands are sent to the listener.
        seconds: the listener's ``script_seconds``.
    """

    def __init__(self, listener: _Parent, local_after: int, seconds: float) -> None:
        self._listener = listener
        self._local_after = local_after
        self._seconds = seconds
        self._local: ProcessCommands | None = None
        self._count = 0
        self._is_aborted = False
        self._set_timer()

    def call(self, protocol: int, table: Any) -> Any:
        """Execute a command, given as a Lua table, and return its encoded reply."""
        request = [*table.values()]
        self._count += 1
        try:
            if self._is_aborted or not self._count % PROGRESS_CALLS:
                self._report_progress()
            if self._count <= self._local_after:
                return self._ask("call", request, protocol)[0]
            if self._local is None:
                self._ask("import")
                from twisted_kv.listeners.redis.commands.process_commands import (
                    ProcessCommands,  # most processes never need it
                )

                self._local = ProcessCommands(self._ask)
                gc.disable()  # it would search the growing trees again and again
            return self._local.call(request, protocol)
        except _Aborted:
            return b"-ERR this run of the script is aborted\r\n"

    def end(self) -> None:
        """Finish a run: send the changes made by locally executed commands to the listener, and stop the CPU timer."""
        with suppress(_Aborted):
            if self._local is not None:
                self._local.send_changes()
                self._report_progress()
        self._local = None
        gc.enable()
        signal.setitimer(signal.ITIMER_PROF, 0)

    def _report_progress(self) -> None:
        self._ask("progress", self._local.take_wanted() if self._local else (), self._count)

    def _ask(self, *message: Any) -> Any:
        if not self._is_aborted:
            self._listener.send(*message)
            if (answer := self._listener.receive()) is not None:
                self._set_timer()
                return answer
        self._is_aborted = True
        raise _Aborted

    def _set_timer(self) -> None:
        signal.setitimer(signal.ITIMER_PROF, self._seconds + 2)  # ends a script whose listener has died


def _refuse_attribute(*_: object) -> None:
    raise AttributeError("scripts cannot use Python")


class _Sandbox:
    """One user's Lua state.

    Attributes:
        prepare, compile: the functions of sandbox.lua.
    """

    def __init__(self, source: bytes, memory_bytes: int) -> None:
        self._calls: _ScriptCommands
        self._lua = lua = LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            attribute_filter=_refuse_attribute,
            max_memory=memory_bytes,
        )
        self._seed: Any = lua.eval("math.randomseed")
        self._libraries = Libraries(lua)
        self.prepare, self.compile, self._run = lua.execute(
            source,
            lambda protocol, table: self._calls.call(protocol, table),
            lua.table_from(self._libraries.functions(), recursive=True),
            self._libraries.null,
            memory_bytes,
            lua.set_max_memory,
            lambda error: isinstance(error, MemoryError),
        )

    @property
    def used_bytes(self) -> int:
        """The memory that the state has allocated."""
        return int(self._lua.get_memory_used())

    def reseed(self) -> None:
        """Seed ``math.random``. All states of a process share its generator, which belongs to the C library."""
        self._seed(secrets.randbits(31))

    def run(self, calls: _ScriptCommands, digest: bytes, text: bytes, keys: Any, arguments: Any, protocol: int) -> Any:
        """Run a script. Return its encoded reply, or None if it ran out of memory."""
        self._calls = calls
        self._libraries.reset()
        try:
            reply = self._run(digest, text, self._lua.table_from(keys), self._lua.table_from(arguments), protocol)
        except LuaMemoryError, MemoryError:
            reply = None
        calls.end()
        return reply


class _Sandboxes:
    """The Lua states of the most recent users. Creating a state is far cheaper than starting a process."""

    def __init__(self, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        self._source = files("twisted_kv.listeners.redis.lua").joinpath("sandbox.lua").read_bytes()
        self._current: tuple[str, _Sandbox] | None = None
        self._idle: OrderedDict[str, tuple[_Sandbox, int]] = OrderedDict()
        self._idle_bytes = 0

    def prepare(self, user: str) -> _Sandbox:
        """Return a user's state, ready for the next script."""
        if self._current is None or self._current[0] != user:
            kept, size = self._idle.pop(user, (None, 0))
            self._idle_bytes -= size
            if self._current is not None:
                self._keep(*self._current)
            self._current = user, kept or _Sandbox(self._source, self._memory_bytes)
            self._current[1].reseed()
        self._current[1].prepare()
        return self._current[1]

    def _keep(self, user: str, sandbox: _Sandbox) -> None:
        sandbox.prepare()  # frees the garbage of its last script
        self._idle[user] = sandbox, (size := sandbox.used_bytes + SANDBOX_BYTES)
        self._idle_bytes += size
        if self._idle_bytes > IDLE_BYTES_MAX:
            while self._idle_bytes > IDLE_BYTES_MAX // 2:
                self._idle_bytes -= self._idle.popitem(last=False)[1][1]
            gc.collect()


def limit_growth(size: int) -> None:
    """Let the address space grow by at most ``size`` bytes. A free-threaded Python reserves a gigabyte at its start."""
    current = 0
    with suppress(OSError), open("/proc/self/statm") as pages:  # only Linux has it
        current = int(pages.read().split()[0]) * resource.getpagesize()
    with suppress(ValueError, OSError):  # not every system can limit it
        resource.setrlimit(resource.RLIMIT_AS, (current + size,) * 2)


def main(memory_bytes: int) -> None:
    """Handle the listener's messages until it closes the connection."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the listener ends this process
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    limit_growth(MEMORY_FACTOR * max(memory_bytes, 1 << 25))
    sys.setrecursionlimit(RECURSION_MAX)
    listener = _Parent()
    sandboxes = _Sandboxes(memory_bytes)
    while True:
        verb, user, *words = listener.receive()
        sandbox = sandboxes.prepare(user)
        if verb == "run":
            *script, local_after, seconds = words
            reply = sandbox.run(_ScriptCommands(listener, local_after, seconds), *script)
            listener.send("memory" if reply is None else "reply", reply)
        else:
            listener.send(sandbox.compile(*words) if verb == "compile" else b"")
        del sandbox


if __name__ == "__main__":
    main(int(sys.argv[1]))
