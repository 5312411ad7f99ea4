"""The processes of a run. Each is known by its process id.

Each has its own session, so Ctrl-C reaches only the run, which then ends them.
"""

import os
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

STOP_SECONDS: Final = 15.0
TAIL_CHARACTERS: Final = 300
ROOT: Final = Path(__file__).resolve().parents[2]
"""Working directory for ``python -m benchmarks.loads.NAME``."""


class Failed(Exception):
    """A process could not be started, or failed; the text contains its last output."""


class Children:
    """All running processes.

    Args:
        logs: directory for their output, one file each.
    """

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._running: dict[str, subprocess.Popen[bytes]] = {}
        self._clients: set[str] = set()

    def start(self, name: str, command: Sequence[str], is_client: bool = False) -> None:
        """Start a process that runs until ``stop``.

        Args:
            is_client: it is stopped before the servers, for which it would otherwise wait.

        Raises:
            Failed: the program does not exist.
        """
        self._start(name, command, None)
        if is_client:
            self._clients.add(name)

    def start_dialogue(self, name: str, command: Sequence[str]) -> None:
        """Start a client for ``write_line`` and ``read_line``, which runs until ``stop``."""
        self._start(name, command, subprocess.PIPE, subprocess.PIPE)
        self._clients.add(name)

    def write_line(self, name: str, line: str) -> None:
        """Write to the standard input of a process. If it has ended, ``read_line`` reports that."""
        stream = self._running[name].stdin
        assert stream is not None
        with suppress(BrokenPipeError):
            os.write(stream.fileno(), f"{line}\n".encode())

    def read_line(self, name: str) -> str:
        """Wait for the next line of a process's output.

        Raises:
            Failed: it has ended.
        """
        stream = self._running[name].stdout
        assert stream is not None
        if not (line := stream.readline()):
            raise Failed(f"{name} ended with status {self.wait(name, STOP_SECONDS)}: {self.tail(name)}")
        return line.decode()

    def start_with_output(self, name: str, command: Sequence[str]) -> subprocess.Popen[bytes]:
        """Start a process whose ``stdout`` the caller reads."""
        self._start(name, command, subprocess.PIPE)
        return self._running[name]

    def read_lines(self, name: str) -> list[str]:
        """Return the output of such a process when it has ended."""
        lines = self._running[name].stdout
        assert lines is not None
        return [line.decode(errors="replace").strip() for line in lines]

    def pids(self) -> dict[str, int]:
        """Return name → process id of all running processes."""
        return {name: process.pid for name, process in self._running.items() if process.poll() is None}

    def check(self) -> None:
        """Check that no process has ended by itself.

        Raises:
            Failed: one has.
        """
        for name, process in self._running.items():
            if process.poll() is not None:
                raise Failed(f"{name} ended with status {process.returncode}: {self.tail(name)}")

    def wait(self, name: str, seconds: float) -> int:
        """Return the exit status of a process; kill it if it takes longer than ``seconds``."""
        process = self._running[name]
        try:
            status = process.wait(seconds)
        except subprocess.TimeoutExpired:
            status = _kill_process(process)
        # Not before: if a signal interrupts the wait, ``stop`` must find the process.
        del self._running[name]
        _close_pipes(process)
        return status

    def signal(self, name: str, signum: int) -> None:
        """Send a signal to a process and to those that it has started, such as the servers of a host."""
        os.killpg(self._running[name].pid, signum)

    def terminate(self, name: str) -> None:
        """Ask a process to stop; ``wait`` returns its status."""
        self._running[name].terminate()

    def kill(self, name: str) -> None:
        """Kill a process; ``wait`` still returns its status."""
        self._running[name].kill()

    def stop(self, seconds: float = STOP_SECONDS) -> None:
        """End all processes, the clients first."""
        running, self._running = self._running, {}
        for are_clients in (True, False):
            _stop_processes(
                [process for name, process in running.items() if (name in self._clients) == are_clients], seconds
            )

    def tail(self, name: str) -> str:
        """Return the end of a process's error output, on one line."""
        with suppress(FileNotFoundError):
            text = (self._logs / f"{name}.log").read_text(errors="replace")
            return " ".join(text[-TAIL_CHARACTERS:].split()) or "no output"
        return "no output"

    def _start(self, name: str, command: Sequence[str], out: int | None, stdin: int = subprocess.DEVNULL) -> None:
        # Otherwise each server could compile the package again, and would start later than an installed one.
        environment = {key: value for key, value in os.environ.items() if key != "PYTHONDONTWRITEBYTECODE"}
        with open(self._logs / f"{name}.log", "ab") as log, _deferred_signals():
            try:
                self._running[name] = subprocess.Popen(
                    command,
                    stdin=stdin,
                    stdout=log if out is None else out,
                    stderr=log,
                    cwd=ROOT,
                    env=environment,
                    start_new_session=True,
                )
            except OSError as error:
                raise Failed(f"{name}: {command[0]}: {error.strerror}") from None


@contextmanager
def _deferred_signals() -> Iterator[None]:
    """Handle SIGINT and SIGTERM after the block, so that no process is started without being in ``_running``."""
    received: list[int] = []
    handlers = {
        signum: signal.signal(signum, lambda signum, _: received.append(signum))
        for signum in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for signum, handler in handlers.items():
            signal.signal(signum, handler)
    for number in received[:1]:
        signal.raise_signal(number)


def _stop_processes(processes: Sequence[subprocess.Popen[bytes]], seconds: float = STOP_SECONDS) -> None:
    """Send SIGTERM, also to frozen processes, and after ``seconds`` send SIGKILL."""
    for process in processes:
        process.send_signal(signal.SIGTERM)
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGCONT)
        if process.stdin is not None:
            process.stdin.close()
    deadline = time.monotonic() + seconds
    for process in processes:
        try:
            process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            _kill_process(process)
        _close_pipes(process)


def _close_pipes(process: subprocess.Popen[bytes]) -> None:
    for stream in (process.stdin, process.stdout):
        if stream is not None:
            stream.close()


def _kill_process(process: subprocess.Popen[bytes]) -> int:
    process.kill()
    return process.wait()
