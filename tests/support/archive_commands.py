"""Runs ``twisted-kv`` commands against an ArchivedCluster, in its virtual time."""

import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from twisted.internet.defer import fail

from twisted_kv.cli import all_commands, command_clients, command_runner
from twisted_kv.cli.command_runner import report_result
from twisted_kv.errors import Unavailable
from twisted_kv.operations.archive.times import exact_text
from twisted_kv.simulation.cluster.authenticated_clients import ClientIdentity


class Commands:
    """Calling it runs a command line, and returns its ``status``, ``out`` and ``err``. Floats are passed as times."""

    def __init__(self, archived, monkeypatch, capfd):
        self.archived, self.folder, self._capture = archived, archived.folder.location, capfd
        self.archiver = archived.start_archiver()
        self.cluster = cluster = archived.cluster
        self.clerk = cluster.clerk()
        # Like servers of version 0.5, simulated ones do not report their time, so the command uses its own.
        network = SimpleNamespace(call=archived.network.call, ask=lambda *_, **__: fail(Unavailable("unknown")))

        class Clients:
            def __init__(clients, options, reactor):
                clients.reactor, clients.endpoints, clients.clerk = reactor, cluster.endpoints_of(0), self.clerk
                clients.admin = cluster.controller_clerk()
                clients.network = network

            async def close(clients):
                pass

        monkeypatch.setattr(command_clients, "CommandClients", Clients)
        monkeypatch.setattr(command_clients, "run_checked", lambda work, *_: work)
        monkeypatch.setattr(command_runner, "run", self._run)
        monkeypatch.setattr(time, "time", archived.now)

    def _run(self, command, endless=False):
        try:
            return self.cluster.run(command(self.cluster.clock))
        except Exception as error:
            if command_runner.exit_status(error) == command_runner.ExitStatus.BUG:
                raise
            return report_result(SimpleNamespace(value=error))

    def __call__(self, *arguments):
        with pytest.raises(SystemExit) as caught:
            all_commands.main([exact_text(each) if isinstance(each, float) else str(each) for each in arguments])
        out, err = self._capture.readouterr()
        return SimpleNamespace(status=caught.value.code, out=out, err=err)

    def do(self, method, *arguments, **options):
        """Make a call with the Clerk, and return its result."""
        return self.cluster.run(getattr(self.clerk, method)(*arguments, **options))

    def clerk_of(self, user):
        """Create a user who may write all keys, and return a Clerk of that user."""
        self.cluster.run(self.cluster.controller_clerk().set_user(user, reads=[""], writes=[""]))
        self.cluster.pass_time(3)
        return self.cluster.plain_clerk(user, ClientIdentity(f"user:{user}", f"user:{user}"))

    def items(self, prefix=""):
        async def scan():
            return {key: value async for key, value in self.clerk.items(prefix)}

        return self.cluster.run(scan)

    def mark(self):
        """Return a time that is well apart from all earlier and later changes."""
        self.cluster.pass_time(1.5)
        now = round(self.archived.now(), 3)
        self.cluster.pass_time(1.5)
        return now

    def back_up(self):
        return self.cluster.run(self.archived.back_up())

    def flush(self):
        self.archived.flush(self.archiver)

    def interrupt_archive(self):
        """Leave a gap in the archive, and return a time in it. The new line has no full backup."""
        self.flush()
        self.archived.stop_archiver(self.archiver)
        self.archived.end_line(self.archiver)
        in_gap = self.mark()
        self.archiver = self.archived.start_archiver()
        return in_gap

    def segments(self):
        """Return the files of all segments, oldest first."""
        return sorted(Path(self.folder).glob("changes/*/*/*"), key=lambda path: path.name[-16:])
