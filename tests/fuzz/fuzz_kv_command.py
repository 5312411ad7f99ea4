"""Target "commands": the ``twisted-kv`` command, with a server in memory or without one.

Every command ends with a documented exit status, and writes one line or click's usage to standard error. No exception
except SystemExit leaves it.
"""

import io
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

from twisted.internet.defer import ensureDeferred

from tests.fuzz.fuzz_servers import Finding, Servers
from tests.fuzz.fuzz_targets import Target, Verdict
from tests.fuzz.fuzz_values import TEXTS, mutate, one_of, up_to, weighted
from twisted_kv.cli import all_commands, command_runner
from twisted_kv.cli.command_runner import ExitStatus, report_result
from twisted_kv.common.constants import CONTROLLERS_VARIABLE

NUMBERS = (b"0", b"1", b"-1", b"2", b"7", b"100", b"99999999999999999999", b"9" * 5000, b"1e3", b"nan", b"x", b"")
ENDPOINTS = (
    b"tcp:127.0.0.1:7000", b"tcp:127.0.0.1:9", b"tcp:a\\=b:5", b"tcp::5", b"tcp:h:0", b"tcp:h:99999", b"unix:", b"x",
    b"tcp", b"tcp:host=h:port=5", b"", b",", b"\\,", b"tcp:\xff:5", b"ssl:h:5", b"tls:h:5", b"tcp:h:" + b"5" * 5000,
)  # fmt: skip
COMMANDS = (b"get", b"put", b"append", b"puthash", b"delete", b"load", b"dump", b"join", b"leave", b"move", b"query",
            b"readdress", b"status", b"top", b"plan", b"shard", b"completion", b"user", b"audit",
            b"inspect", b"bench", b"simulate", b"demo", b"nonsense", b"")  # fmt: skip
OPTIONS = (b"--json", b"--help", b"--timeout", b"-c", b"--controller", b"--exists", b"--unchecked", b"--seconds",
           b"--clients", b"--mix", b"--value-bytes", b"--nonsense", b"--", b"-", b"-h", b"--version")  # fmt: skip
LINES = (
    b'{"key": "a", "value": "b"}', b'{"key": "a", "value_base64": "YQ=="}', b'{"key": 1}', b"{", b"[]", b"\xff",
    b'{"key": "\\ud800", "value": "b"}', b'{"key": "a", "value_base64": "\xc3\xa9"}', b"[" * 100_000, b"9" * 5000,
    b'{"key": "", "value": ""}', b'{"key": "' + b"a" * 5000 + b'", "value": ""}', b"",
)  # fmt: skip
OVERRIDDEN = re.compile(r"twisted-kv: warning: --[a-z]+ before the command is overridden by an option after it\n")
"""This warning precedes the command, so it is no part of its one line."""
SECONDS_MAX = 40.0


class CommandLine(Target):
    """Argument lists and standard input."""

    name = "commands"
    share = 0.02
    inputs_per_run = 500
    seconds_max = 5.0

    def __init__(self, seed: int, run_number: int = 0) -> None:
        self._served = run_number % 2 == 1
        self.servers = Servers(seed, node=True)
        if not self._served:
            self.servers.reactor.listeners.clear()

    def draw(self, random: Random) -> list[Any]:
        """Return [arguments, standard input, controllers in the environment or None]."""
        command = one_of(random, COMMANDS)
        arguments = [command] if random.random() < 0.97 else []
        usual = {
            b"get": 1, b"put": 2, b"append": 2, b"puthash": 2, b"delete": 1, b"load": 1, b"dump": 1, b"move": 2,
            b"leave": 1, b"query": 1, b"inspect": 2,
        }.get(command, up_to(random, 2))  # fmt: skip
        for _ in range(usual if random.random() < 0.9 else up_to(random, 4)):
            arguments.append(self._argument(random, command))
        for _ in range(up_to(random, 3) if random.random() < 0.3 else 0):
            at = int(random.random() * (len(arguments) + 1))
            option = one_of(random, OPTIONS)
            arguments[at:at] = [option, self._argument(random, command)] if random.random() < 0.6 else [option]
        if random.random() < 0.7:
            arguments[:0] = [b"--timeout", b"0.3"]
        if random.random() < 0.1 and arguments:
            place = int(random.random() * len(arguments))
            arguments[place] = mutate(random, arguments[place]).replace(b"\0", b"")
        if command in (b"bench", b"simulate", b"demo"):
            # These need a real cluster, a real clock or much time; two wrong options prevent the start.
            arguments = [*[each for each in arguments if each != b"--"], b"--nonsense", b"--nonsense"]
        lines = [one_of(random, LINES) for _ in range(up_to(random, 4))]
        controllers = one_of(random, ENDPOINTS).replace(b"\0", b"") if random.random() < 0.1 else None
        return [[each.replace(b"/", b"") for each in arguments], b"\n".join(lines), controllers]

    def feed(self, given: list[Any]) -> Verdict:
        arguments, stdin, controllers = given
        status, error_output, shown = self._execute([os.fsdecode(each) for each in arguments], stdin, controllers)
        error_output = OVERRIDDEN.sub("", error_output)
        if status not in {*map(int, ExitStatus)} - {ExitStatus.BUG}:
            raise Finding(f"the exit status is {status}: {error_output}")
        if "Traceback" in error_output or ("Usage: " not in error_output and error_output.count("\n") > 1):
            raise Finding(f"more than one line on standard error: {error_output}")
        if status and not (error_output or shown) and status != ExitStatus.NO:
            raise Finding(f"it ends with status {status} and no message")
        self.servers.check()
        return Verdict(status != ExitStatus.UNPARSED, ExitStatus(status).name)

    @property
    def exhausted(self) -> bool:
        [controller] = [each for each in self.servers.members(7000) if each.parts.kind == "controller"]
        return controller.machine.status().configurations > 1 if self._served else False

    def close(self) -> None:
        self.servers.close()

    def _argument(self, random: Random, command: bytes) -> bytes:
        if command in (b"join", b"readdress"):
            gid, endpoints = one_of(random, NUMBERS), [one_of(random, ENDPOINTS) for _ in range(up_to(random, 3))]
            return one_of(random, (gid + b"=", gid, b"")) + b",".join(endpoints)
        drawn = weighted(random, [(2.0, "number"), (4.0, "text"), (1.0, "endpoint"), (1.0, "path")])
        if drawn == "number":
            return one_of(random, NUMBERS)
        if drawn == "endpoint":
            return one_of(random, ENDPOINTS)
        if drawn == "path":
            return one_of(random, (b"-", b"node", b".", b"..", b"node.log", b"log", b"sqlite_master", b"x" * 300))
        return os.fsencode(one_of(random, TEXTS)).replace(b"\0", b"") or one_of(random, (b"", b"\xff\xfe", b"\ntwo"))

    def _execute(self, arguments: list[str], stdin: bytes, controllers: bytes | None) -> tuple[int, str, bool]:
        """Run the command; return its exit status, standard error, and whether there was standard output."""
        with self._replaced_streams(stdin, controllers) as (output, error):
            try:
                all_commands.main(arguments)
            except SystemExit as ended:
                status = int(ended.code or 0)
            output.flush()
            return status, error.buffer.getvalue().decode("utf-8", "replace"), bool(output.buffer.getvalue())

    @contextmanager
    def _replaced_streams(self, stdin: bytes, controllers: bytes | None) -> Iterator[Any]:
        streams, run, here = (sys.stdin, sys.stdout, sys.stderr), command_runner.run, os.getcwd()
        sys.stdin = io.TextIOWrapper(io.BytesIO(stdin), encoding="utf-8")
        sys.stdout = io.TextIOWrapper(io.BytesIO(), encoding="utf-8")
        sys.stderr = io.TextIOWrapper(io.BytesIO(), encoding="utf-8", errors="backslashreplace", write_through=True)
        command_runner.run = self._run
        os.environ.pop(CONTROLLERS_VARIABLE, None)
        if controllers is not None:
            os.environb[CONTROLLERS_VARIABLE.encode()] = controllers
        os.chdir(self.servers.path)
        try:
            yield sys.stdout, sys.stderr
        finally:
            os.chdir(here)
            os.environ.pop(CONTROLLERS_VARIABLE, None)
            command_runner.run = run
            sys.stdin, sys.stdout, sys.stderr = streams

    def _run(self, command: Callable[[Any], Any], endless: bool = False) -> int:
        """Run a command like ``cli.command_runner.run``, on the reactor in memory. Cancel it after SECONDS_MAX, like
        Ctrl-C."""
        reactor, ended = self.servers.reactor, []
        running = ensureDeferred(command(reactor))
        running.addBoth(ended.append)
        deadline = reactor.seconds() + SECONDS_MAX
        while not ended:
            reactor.pass_seconds(0.05)
            if reactor.seconds() > deadline + 20:
                raise Finding("a command does not end when it is interrupted")
            if reactor.seconds() > deadline and not running.called:
                running.cancel()
        return report_result(ended[0])
