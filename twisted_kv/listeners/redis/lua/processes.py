"""The processes in which a listener runs Lua (redis/script_process), and the scripts that its clients have loaded.

A process can be killed, whatever its script does: a single search for a pattern can take hours, and Lua cannot
interrupt it. A process runs one script at a time, for any user. It has a separate Lua state for each user, so nothing
that a script leaves behind reaches another user.
"""

import math
import os
import select
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from subprocess import DEVNULL
from typing import Any, Final, NamedTuple, Protocol

import msgspec
from twisted.internet.defer import Deferred, DeferredLock, TimeoutError
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.request_memory import request_memory
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.listeners.access.user_cache import UserCache
from twisted_kv.listeners.redis.replies import RedisError
from twisted_kv.listeners.redis.settings import RedisSettings

HAS_LUA = find_spec("lupa") is not None
CALL_SECONDS: Final = 0.0005
"""Each command adds this much to a script's time budget."""
TOTAL_SECONDS_MAX: Final = 120.0
"""The limit on a script's total time, including waits for the store."""
START_SECONDS_MAX: Final = 30.0
IDLE_SECONDS: Final = 60.0
"""Every process but one is stopped after it has been idle this long."""
POLL_SECONDS: Final = 0.002
"""The reactor blocks this long for a process before doing other work. Most responses arrive much sooner."""
WAITED_SECONDS_MIN: Final = 0.25
"""A command that takes longer has waited for the store, as in an election.

The wait is not charged to its script, but the script gives up its process if another script needs one.
"""
ABORT_SECONDS: Final = 0.1
LOADED_MAX: Final = 10_000
LOADED_BYTES_MAX: Final = 64 * MIB
EVALUATED_BYTES_MAX: Final = 16 * MIB
"""The size limits of a listener's stored scripts (access/user_cache)."""


class ScriptStopped(RedisError):
    """A script was stopped before it finished."""


class LimitExceeded(ScriptStopped):
    """A script has needed too much time or memory."""


class ScriptEvicted(ScriptStopped):
    """A script's process was taken for another script while it waited for the store. The script can be restarted."""


class ScriptCall(NamedTuple):
    """A call of a script."""

    digest: bytes
    text: bytes
    keys: Sequence[bytes]
    arguments: Sequence[bytes]


class IScriptHost(Protocol):
    """Serves one run of a script (redis/commands/script_runs).

    Attributes:
        may_be_evicted: whether the run gives up its process while it waits for the store.
    """

    may_be_evicted: bool

    async def answer(self, verb: str, *words: Any) -> list[Any]:
        """Respond to a message from the script's process. An exception aborts the run."""

    def count_work(self, seconds: float, processor_seconds: float) -> None:
        """Record the elapsed time and CPU time that the process has used."""


def _out_of_memory(settings: RedisSettings) -> ScriptStopped:
    return LimitExceeded(f"the script has needed more than {settings.script_bytes_max} bytes of memory")


class LoadedScripts:
    """The texts of scripts, by user and SHA-1.

    SCRIPT LOAD and EVAL have separate caches. A program that generates scripts for EVAL therefore evicts no script that
    a client expects to stay.
    """

    def __init__(self, count_max: int = LOADED_MAX) -> None:
        self._loaded = UserCache[bytes](count_max, LOADED_BYTES_MAX, len)
        self._evaluated = UserCache[bytes](count_max, EVALUATED_BYTES_MAX, len)

    def __len__(self) -> int:
        return len(self._loaded) + len(self._evaluated)

    def get(self, caller: str, digest: bytes) -> bytes | None:
        """Return a text, if it is stored."""
        text = self._loaded.get(caller, digest)
        return self._evaluated.get(caller, digest) if text is None else text

    def load(self, caller: str, digest: bytes, text: bytes) -> None:
        """Store a text from SCRIPT LOAD."""
        self._evaluated.pop(caller, digest)
        self._loaded.add(caller, digest, text)

    def cache(self, caller: str, digest: bytes, text: bytes) -> None:
        """Store a text from EVAL."""
        self._evaluated.add(caller, digest, text)

    def flush(self, caller: str) -> None:
        """Drop the texts of a user."""
        self._loaded.clear(caller)
        self._evaluated.clear(caller)


class _Process:
    """A process and its socket. Each message is a four-byte length followed by a MessagePack list.

    Attributes:
        caller: the user of its current or last script.
        idle_since: when that script ended, by the listener's clock.
        stop_reason: why it was killed, or "" if it was not.
        waits_since: when it sent the message that the listener is still handling, by the listener's clock.
        is_evicted: whether it was killed during that wait, to make room for another script.
        size: its memory in bytes, as last measured while a script made the listener wait.
        processor_seconds: its processor time at its last message.
    """

    def __init__(self, clock: IReactorTime, settings: RedisSettings) -> None:
        self._settings = settings
        self.caller = ""
        self.idle_since = 0.0
        self.stop_reason = ""
        self.waits_since = math.inf
        self.is_evicted = False
        self.size = 0
        self.processor_seconds = 0.0
        self._clock = clock
        self._iteration_began = self._measured_at = time.monotonic()
        self._socket, other = socket.socketpair()
        command = [
            sys.executable,
            "-P",
            "-m",
            "twisted_kv.listeners.redis.script_process",
            str(self._settings.script_bytes_max),
        ]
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
        """Whether the process is still running."""
        return self._child.poll() is None

    async def ask(self, message: list[Any] | None, deadline: float) -> list[Any]:
        """Send a message and return the response. ``deadline`` is a ``time.monotonic`` value."""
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
                if (
                    int.from_bytes(received[:4]) > self._settings.script_bytes_max
                ):  # a command can repeat one long string
                    raise _out_of_memory(self._settings)
        except OSError:
            raise ScriptStopped(self.stop_reason or "the process for Lua has ended during the script") from None
        answer: list[Any] = msgspec.msgpack.decode(memoryview(received)[4:])
        self.processor_seconds = answer.pop()
        return answer

    def stop(self, reason: str) -> None:
        """Kill the process."""
        self.stop_reason = self.stop_reason or reason
        self._child.kill()
        self._child.wait()
        self._socket.close()

    async def _wait(self, event: int, deadline: float) -> None:
        while not self.stop_reason:
            now = time.monotonic()
            if now > deadline:
                raise LimitExceeded(f"the script has run for more than {self._settings.script_seconds:g} s")
            is_iteration_over = now - self._iteration_began > self._settings.script_wait_seconds
            self._poll.register(self._socket, event)
            if not is_iteration_over and self._poll.poll(1000 * POLL_SECONDS):
                return
            if now - self._measured_at > self._settings.script_wait_seconds:
                self._measured_at = now
                self._check_memory()
            await deferLater(self._clock, 0 if is_iteration_over else POLL_SECONDS / 2)
            self._iteration_began = time.monotonic()
        raise ScriptStopped(self.stop_reason)

    def _check_memory(self) -> None:
        if request_memory.memory is not None:
            self.size = request_memory.memory.private_bytes(str(self._child.pid))
            if self.size > self._settings.process_bytes and request_memory.has_less_free(self.size):
                raise LimitExceeded("the server has too little free memory for the script")


class LuaProcesses:
    """The processes of a listener. Methods raise ScriptStopped."""

    def __init__(self, clock: IReactorTime, settings: RedisSettings) -> None:
        self._settings = settings
        self._clock = clock
        self._idle: list[_Process] = []
        self._busy: list[_Process] = []
        self._idle_timer = Timer(clock)
        self._entrance = DeferredLock()
        self._compiler = DeferredLock()
        self._freed: Deferred[None] | None = None
        self._is_closed = False

    async def compile(self, caller: str, digest: bytes, text: bytes) -> None:
        """Raise a RedisError if a script is not valid Lua.

        Scripts are compiled one at a time. After a failover all clients load their scripts simultaneously, and starting
        a process for each of them would take much longer.
        """

        async def talk(process: _Process, deadline: float) -> bytes:
            error: bytes = (await process.ask(["compile", caller, digest, text], deadline))[0]
            return error

        try:
            async with self._compiler:
                if self._compiler.waiting:  # otherwise each would run inside the previous one's release
                    await deferLater(self._clock, 0)
                error = await self._use(caller, talk)
        except ScriptStopped as stopped:
            raise RedisError(f"ERR {stopped}") from None
        if error:
            raise RedisError(f"ERR Error compiling script (new function): {error.decode('latin-1')}")

    async def run(self, caller: str, script: ScriptCall, protocol: int, local_after: int, host: IScriptHost) -> bytes:
        """Run a script, and return its reply encoded in ``protocol``. If ``host`` raises an exception, re-raise it.

        Args:
            local_after: the number of commands sent to the host before the process executes them itself.
        """
        failure: Exception | None = None

        async def talk(process: _Process, deadline: float) -> bytes:
            nonlocal failure
            last_deadline, calls = time.monotonic() + TOTAL_SECONDS_MAX, 0
            message: list[Any] | None = ["run", caller, *script, protocol, local_after, self._settings.script_seconds]
            while True:
                asked, used = time.monotonic(), process.processor_seconds
                verb, *words = await process.ask(message, deadline)
                began = time.monotonic()
                host.count_work(began - asked, process.processor_seconds - used)
                if verb in ("reply", "memory"):
                    break
                if verb == "import":  # not charged to the script; the next message lowers the deadline
                    message, deadline = [], began + START_SECONDS_MAX
                    continue
                new_calls = words.pop() - calls if verb == "progress" else 0
                if (calls := calls + new_calls) > self._settings.script_calls_max:
                    raise LimitExceeded(f"the script has called more than {self._settings.script_calls_max} commands")
                process.waits_since = self._clock.seconds() if host.may_be_evicted else math.inf
                try:
                    message = await host.answer(verb, *words)
                except Exception as error:  # most scripts exit on this error, so the process can be reused
                    failure, message, deadline = error, None, min(deadline, time.monotonic() + ABORT_SECONDS)
                process.waits_since, now = math.inf, time.monotonic()
                if process.is_evicted:
                    raise ScriptEvicted
                if failure is None:
                    deadline += now - began if verb != "call" or now - began > WAITED_SECONDS_MIN else 0
                    deadline = min(
                        deadline + new_calls * CALL_SECONDS, now + self._settings.script_seconds, last_deadline
                    )
            if verb == "memory":
                raise _out_of_memory(self._settings)
            reply: bytes = words[0]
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
        self._idle_timer.stop()
        for process in self._idle + self._busy:
            process.stop("the server stops")

    async def _use(self, caller: str, talk: Callable[[_Process, float], Awaitable[bytes]]) -> bytes:
        async with self._entrance:
            await self._wait_for_room()
            process = self._take_idle()
            try:
                is_new, process = process is None, process or _Process(self._clock, self._settings)
            except OSError as error:
                raise ScriptStopped(f"the process for Lua could not be started ({error.strerror})") from None
            process.caller = caller
            self._busy.append(process)
        try:
            if is_new:
                await process.ask(["start", caller], time.monotonic() + START_SECONDS_MAX)
            result = await talk(process, time.monotonic() + self._settings.script_seconds)
            if process.size > self._settings.process_bytes:
                process.stop("")
            else:
                process.idle_since = self._clock.seconds()
                self._idle.append(process)
                self._stop_idle()
            return result
        except BaseException:
            process.stop("the script was stopped")
            raise
        finally:
            if not process.is_evicted:
                self._busy.remove(process)
            if self._freed is not None and not self._freed.called:
                self._freed.callback(None)

    async def _wait_for_room(self) -> None:
        """Wait for a free process slot. Evict a script that is waiting for the store, since its group may be down."""
        while len(self._busy) >= self._settings.processes_max or (
            self._busy and request_memory.has_less_free(2 * self._settings.process_bytes)
        ):
            process = min(self._busy, key=lambda each: each.waits_since)
            if self._clock.seconds() - process.waits_since > WAITED_SECONDS_MIN:
                self._busy.remove(process)
                process.is_evicted = True
                process.stop("another script needs its process")
            else:
                self._freed = Deferred()
                with suppress(TimeoutError):
                    await self._freed.addTimeout(WAITED_SECONDS_MIN / 2, self._clock)

    def _stop_idle(self) -> None:
        """Stop spare processes once they have been idle for long, or immediately if memory is short."""
        while len(self._idle) > 1:
            seconds_left = self._idle[0].idle_since + IDLE_SECONDS - self._clock.seconds()
            if seconds_left > 0 and not request_memory.has_less_free(self._settings.process_bytes):
                if not self._idle_timer.is_running and not self._is_closed:
                    self._idle_timer.start(seconds_left + WAITED_SECONDS_MIN, self._stop_idle)
                return
            self._idle.pop(0).stop("")

    def _take_idle(self) -> _Process | None:
        if self._is_closed:
            raise ScriptStopped("the server stops")
        while self._idle:
            process = self._idle.pop()
            if process.is_alive:
                return process
            process.stop("")
        return None
