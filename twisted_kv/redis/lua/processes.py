"""The processes in which a listener runs Lua (redis/lua/child), and the scripts that its clients have loaded.

A process can be killed, whatever its script does: a single search for a pattern can take hours, and Lua cannot
interrupt it. Each process serves one user, so nothing that a script leaves behind reaches another user.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from importlib.util import find_spec
from subprocess import DEVNULL
from typing import Any, Final

import msgspec
from twisted.internet.defer import DeferredSemaphore
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.constants import CALL_TIMEOUT_SECONDS, MIB
from twisted_kv.redis.execution.key_reader import TURN_SECONDS
from twisted_kv.redis.replies import RedisError
from twisted_kv.redis.requests import Request

HAS_LUA = find_spec("lupa") is not None
SCRIPT_SECONDS_MAX = 4.0
"""After 5 s, redis-py would send the script again and never get the error."""
SCRIPT_MEMORY_BYTES_MAX = 64 * MIB
START_SECONDS_MAX: Final = 30.0
PROCESSES_MAX: Final = 8
"""So many scripts run at a time, and so many processes wait for the next one."""
POLL_SECONDS: Final = 0.002
"""The reactor waits so long for a process before it does other work. Most answers come much sooner."""
WAITED_SECONDS_MIN: Final = 0.25
"""A command that takes longer has waited for the store, as in an election. That does not count for its script."""
ABORT_SECONDS: Final = 0.1
LOADED_MAX = 10_000
LOADED_BYTES_MAX = 64 * MIB

_ABORTED: Final = b"-ERR this run of the script is aborted\r\n"


class ScriptStopped(RedisError):
    """A script has not ended by itself."""


def _out_of_memory() -> ScriptStopped:
    return ScriptStopped(f"the script has needed more than {SCRIPT_MEMORY_BYTES_MAX} bytes of memory")


class LoadedScripts:
    """The texts of scripts, by user and SHA-1. The one that was used least recently is dropped if they are too many."""

    def __init__(self) -> None:
        self._texts: OrderedDict[tuple[str, bytes], bytes] = OrderedDict()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._texts)

    def get(self, caller: str, digest: bytes) -> bytes | None:
        """Return a text, if it is loaded."""
        text = self._texts.get((caller, digest))
        if text is not None:
            self._texts.move_to_end((caller, digest))
        return text

    def add(self, caller: str, digest: bytes, text: bytes) -> None:
        """Load a text."""
        self._bytes += 0 if (caller, digest) in self._texts else len(text)
        self._texts[caller, digest] = text
        while len(self._texts) > LOADED_MAX or self._bytes > LOADED_BYTES_MAX:
            self._bytes -= len(self._texts.popitem(last=False)[1])

    def flush(self, caller: str) -> None:
        """Drop the texts of a user."""
        for name in [name for name in self._texts if name[0] == caller]:
            self._bytes -= len(self._texts.pop(name))


class _Process:
    """A process and its socket. Each message is a length of four bytes, and a list in MessagePack.

    Attributes:
        stop_reason: why it was killed; "": it was not.
    """

    def __init__(self, caller: str, clock: IReactorTime) -> None:
        self.caller = caller
        self.stop_reason = ""
        self._clock = clock
        self._turn_began = time.monotonic()
        self._socket, other = socket.socketpair()
        command = [sys.executable, "-P", "-m", "twisted_kv.redis.lua.child", str(SCRIPT_MEMORY_BYTES_MAX)]
        variables = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
        with other:
            try:
                self._child = subprocess.Popen(
                    command, stdin=other.fileno(), stdout=DEVNULL, stderr=DEVNULL, env=variables
                )
            except OSError:
                self._socket.close()
                raise
        self._socket.setblocking(False)
        self._poll = select.poll()

    @property
    def is_alive(self) -> bool:
        """Whether it still runs."""
        return self._child.poll() is None

    async def ask(self, message: list[Any], deadline: float) -> list[Any]:
        """Send a message, and return the answer. ``deadline``: by ``time.monotonic``."""
        data = msgspec.msgpack.encode(message)
        unsent, received = memoryview(len(data).to_bytes(4) + data), bytearray()
        try:
            while unsent:
                await self._wait(select.POLLOUT, deadline)
                unsent = unsent[self._socket.send(unsent) :]
            while len(received) < 4 or len(received) < 4 + int.from_bytes(received[:4]):
                await self._wait(select.POLLIN, deadline)
                received += (part := self._socket.recv(256 * 1024))
                if not part:
                    raise ConnectionResetError
                if int.from_bytes(received[:4]) > SCRIPT_MEMORY_BYTES_MAX:  # a command can repeat one long string
                    raise _out_of_memory()
        except OSError:
            raise ScriptStopped(self.stop_reason or "the process for Lua has ended during the script") from None
        answer: list[Any] = msgspec.msgpack.decode(memoryview(received)[4:])
        return answer

    def stop(self, reason: str) -> None:
        """Kill it."""
        self.stop_reason = self.stop_reason or reason
        self._child.kill()
        self._child.wait()
        self._socket.close()

    async def _wait(self, event: int, deadline: float) -> None:
        while not self.stop_reason:
            now = time.monotonic()
            if now > deadline:
                raise ScriptStopped(f"the script has run for more than {SCRIPT_SECONDS_MAX:g} s")
            is_turn_over = now - self._turn_began > TURN_SECONDS
            self._poll.register(self._socket, event)
            if not is_turn_over and self._poll.poll(1000 * POLL_SECONDS):
                return
            await deferLater(self._clock, 0 if is_turn_over else POLL_SECONDS / 2)
            self._turn_began = time.monotonic()
        raise ScriptStopped(self.stop_reason)


class LuaProcesses:
    """The processes of a listener. Methods raise ScriptStopped."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._idle: list[_Process] = []
        self._busy: list[_Process] = []
        self._places = DeferredSemaphore(PROCESSES_MAX)
        self._is_closed = False

    async def compile(self, caller: str, digest: bytes, text: bytes) -> None:
        """Raise a RedisError if a text is no valid Lua."""

        async def talk(process: _Process, deadline: float) -> bytes:
            error: bytes = (await process.ask(["compile", digest, text], deadline))[0]
            return error

        try:
            error = await self._use(caller, talk)
        except ScriptStopped as stopped:
            raise RedisError(f"ERR {stopped}") from None
        if error:
            raise RedisError(f"ERR Error compiling script (new function): {error.decode('latin-1')}")

    async def run(
        self,
        caller: str,
        digest: bytes,
        text: bytes,
        keys: Sequence[bytes],
        arguments: Sequence[bytes],
        protocol: int,
        call: Callable[[Request, int], Awaitable[bytes]],
    ) -> bytes:
        """Run a script; return its reply, encoded in this protocol.

        Args:
            call: executes a command of the script, and returns its reply, encoded in the given protocol. Its exception
                aborts the script, and is raised here.
        """

        failure: Exception | None = None

        async def talk(process: _Process, deadline: float) -> bytes:
            nonlocal failure
            last_deadline = deadline + CALL_TIMEOUT_SECONDS
            message = ["run", digest, text, keys, arguments, protocol, SCRIPT_SECONDS_MAX]
            while (answer := await process.ask(message, deadline))[0] == "call":
                began = time.monotonic()
                try:
                    message = [_ABORTED if failure else await call(*answer[1:])]
                except Exception as error:  # most scripts end at this error, which keeps their process
                    failure, message, deadline = error, [_ABORTED], min(deadline, time.monotonic() + ABORT_SECONDS)
                if failure is None and (waited := time.monotonic() - began) > WAITED_SECONDS_MIN:
                    deadline = min(deadline + waited, last_deadline)
            if answer[0] == "memory":
                raise _out_of_memory()
            reply: bytes = answer[1]
            return reply

        try:
            reply = await self._use(caller, talk)
        except ScriptStopped as stopped:
            raise failure or stopped from None
        if failure is not None:
            raise failure
        return reply

    def kill(self, caller: str) -> bool:
        """Stop the scripts of a user; return whether there were any."""
        running = [process for process in self._busy if process.caller == caller]
        for process in running:
            process.stop("Script killed by user with SCRIPT KILL")
        return bool(running)

    def close(self) -> None:
        """Kill all processes."""
        self._is_closed = True
        for process in self._idle + self._busy:
            process.stop("the server stops")

    async def _use(self, caller: str, talk: Callable[[_Process, float], Awaitable[bytes]]) -> bytes:
        async with self._places:
            process = self._take_idle(caller)
            try:
                is_new, process = process is None, process or _Process(caller, self._clock)
            except OSError as error:
                raise ScriptStopped(f"the process for Lua could not be started ({error.strerror})") from None
            self._busy.append(process)
            try:
                if is_new:
                    await process.ask(["start"], time.monotonic() + START_SECONDS_MAX)
                result = await talk(process, time.monotonic() + SCRIPT_SECONDS_MAX)
            except BaseException:
                process.stop("the script was stopped")
                raise
            finally:
                self._busy.remove(process)
            self._idle.append(process)
            if len(self._idle) > PROCESSES_MAX:
                self._idle.pop(0).stop("")
            return result

    def _take_idle(self, caller: str) -> _Process | None:
        if self._is_closed:
            raise ScriptStopped("the server stops")
        for process in [each for each in reversed(self._idle) if each.caller == caller]:
            self._idle.remove(process)
            if process.is_alive:
                return process
            process.stop("")
        return None
