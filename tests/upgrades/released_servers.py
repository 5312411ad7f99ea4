"""Runs the services and the command of the installed twisted-kv as their users do: by name, in processes.

``write_interface.py`` uses it with the released version, the tests with today's, so it imports nothing of twisted_kv.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

SECONDS = 120
"""A bound that only a bug reaches."""
LISTEN = ("--listen", "tcp:0:interface=127.0.0.1")
NOBODY = "tcp:127.0.0.1:1"
"""An endpoint for the only member of a group, which never dials itself."""

_SCRIPT = """
import sys
from importlib.metadata import entry_points
[script] = entry_points(group="console_scripts", name=sys.argv[1])
del sys.argv[0]
sys.exit(script.load()())
"""

_COMMANDS = """
import json, os, sys, tempfile
from importlib.metadata import entry_points
[script] = entry_points(group="console_scripts", name="twisted-kv")
main, ended = script.load(), []
import twisted_kv.cli.all_commands  # its commands too, which are imported on use
for words in json.load(sys.stdin):
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        child = os.fork()
        if not child:
            os.dup2(output.fileno(), 1)
            os.dup2(errors.fileno(), 2)
            sys.argv = ["twisted-kv", *words]
            try:
                main()
            except SystemExit as end:
                for stream in (sys.stdout, sys.stderr):
                    stream.flush()
                os._exit(end.code)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        texts = [os.pread(file.fileno(), 1 << 24, 0).decode(errors="replace") for file in (output, errors)]
        ended.append([status, *texts])
json.dump(ended, sys.stdout)
"""
"""Imports the command once, which takes longer than most commands do, and forks for each.

Each ends by ``_exit``, since taking down an interpreter takes as long again."""


def script(name: str) -> list[str]:
    """The command line of an installed console script, run by this interpreter."""
    return [sys.executable, "-c", _SCRIPT, name]


class Server:
    """One twistd process with its log as events.

    Attributes:
        events: the JSON objects that it has logged so far.
        endpoint: the client endpoint at which it listens.
    """

    def __init__(self, service: str, data: Path, options: Sequence[str]) -> None:
        command = [*script("twistd"), "-n", "--pidfile=", service, "--data", str(data), *LISTEN, "--log-format", "json"]
        self.events: list[dict[str, Any]] = []
        self._logged = threading.Condition()
        self._ended = False
        self._log = data.parent / f"{data.name}.log"
        self.process = subprocess.Popen([*command, *options], cwd=data.parent, stdout=subprocess.PIPE, text=True)
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()
        address = self.event("listening")["address"]
        self.endpoint = "tcp:127.0.0.1:" + address.partition("port=")[2].rstrip(")")

    def event(self, name: str) -> dict[str, Any]:
        """Return the first event of this name, as soon as it is logged."""

        def found() -> dict[str, Any] | None:
            return next((event for event in self.events if event["event"] == name), None)

        with self._logged:
            self._logged.wait_for(lambda: found() or self._ended, SECONDS)
        event = found()
        assert event is not None, f"no event {name}; see {self._log.name}"
        return event

    def stop(self) -> None:
        """End the process by SIGTERM."""
        self.process.terminate()
        self.join()

    def join(self) -> None:
        """Wait until the process has ended and its log is read."""
        self.process.wait(SECONDS)
        self._thread.join(SECONDS)

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines, self._log.open("a") as log:
            for line in lines:
                log.write(line)
                with self._logged:
                    if line.startswith("{"):
                        self.events.append(json.loads(line))
                    self._logged.notify_all()
        with self._logged:
            self._ended = True
            self._logged.notify_all()


@contextmanager
def served(data: Path, *options: str, service: str = "kv-node") -> Iterator[Server]:
    """Run a server on a directory, and stop it unless it has ended by then."""
    server = Server(service, data, options)
    try:
        if service == "kv-node":
            server.event("announced")
        yield server
    finally:
        if server.process.poll() is None:
            server.stop()


class Ended(NamedTuple):
    """What became of a command: its exit status, and what it printed."""

    status: int
    output: str
    errors: str


def run_commands(commands: Sequence[Sequence[str]], endpoint: str = NOBODY) -> list[Ended]:
    """Run ``twisted-kv`` once for each list of words, one after the other, and return how each ended."""
    asked = json.dumps([["-c", endpoint, "--timeout", "60", *words] for words in commands])
    done = subprocess.run(
        [sys.executable, "-c", _COMMANDS], input=asked, capture_output=True, text=True, timeout=SECONDS, check=True
    )
    return [Ended(*each) for each in json.loads(done.stdout)]
