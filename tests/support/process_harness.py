"""Clusters of twistd processes for tests, and writers that check what was acknowledged."""

import functools
import json
import os
import signal

import pytest_twisted
from twisted.internet.defer import CancelledError, ensureDeferred, gatherResults
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread

from tests.support.local_groups import LocalGroups
from tests.support.real_processes import run_kv
from twisted_kv import Clerk, ControllerClerk, KVError, OutcomeUnknown
from twisted_kv.operations.admin.local_cluster import Child, free_ports

TEST_SECONDS = 600.0
TIMEOUT_SECONDS = 120.0
"""Limit for expected events; only a bug takes so long, even on a slow machine."""
STATUS_TIMEOUT_SECONDS = 3.0
"""Timeout of one request to a server that may be down or paused; callers repeat it."""
WRITES_MIN = 20
"""A test with fewer writes fails."""
KEYS = ("red", "green", "blue")


SLOW_DISK = """
import os, time

def slowed(sync):
    def slow(descriptor):
        time.sleep(0.003)
        sync(descriptor)
    return slow

os.fsync = slowed(os.fsync)
if hasattr(os, "fdatasync"):
    os.fdatasync = slowed(os.fdatasync)
"""
"""Code for ``use_sitecustomize``: the disk is so slow that servers write in threads."""


def process_test(test):
    """Mark an async test, and limit its time, which pytest-twisted does not."""

    @pytest_twisted.ensureDeferred
    @functools.wraps(test)
    async def limited(*args, **kwargs):
        from twisted.internet import reactor

        running = ensureDeferred(test(*args, **kwargs))
        running.addTimeout(TEST_SECONDS, reactor)
        return await running

    return limited


class ProcessHarness:
    """A cluster of processes with a Clerk and an administrator. All processes end with the ``async with`` block."""

    def __init__(self, path, controllers=1, members=3, gids=(100,), consensus="raft"):
        from twisted.internet import reactor

        self.reactor = reactor
        self.cluster = LocalGroups(reactor, path, consensus)
        self.cluster.start_controllers(controllers)
        for gid in gids:
            self.cluster.start_group(gid, members)
        self.start_clients()

    def start_clients(self):
        self.writers = []
        self.clerk = Clerk(self.cluster.controller_endpoints, self.reactor)
        self.admin = ControllerClerk(self.cluster.controller_endpoints, self.reactor)

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        for writer in self.writers:
            writer.stopped = True
        for client in (self.clerk, self.admin):
            await client.close()
        # A paused process does not react to SIGTERM.
        for child in self.all_servers():
            child.kill(signal.SIGCONT)
        await self.cluster.stop()

    async def join(self, *gids):
        await self.admin.join({gid: self.cluster.endpoints(gid) for gid in gids}, timeout=TIMEOUT_SECONDS)

    def all_servers(self):
        return [child for group in (self.cluster.controllers, *self.cluster.groups.values()) for child in group]

    async def kill(self, *children, signum=signal.SIGKILL):
        """Send a signal to these processes and wait until they have ended."""
        for child in children:
            child.kill(signum)
        await gatherResults([child.gone() for child in children])

    async def wait_for_end(self, child):
        """Wait until a process has ended by itself."""
        await child.gone().addTimeout(TIMEOUT_SECONDS, self.reactor)

    def restart(self, *children):
        for child in children:
            self.cluster.spawn(child)

    async def leader(self, gid=100):
        """Return the member that leads according to its status."""
        found = []

        async def a_member_leads():
            for child in self.cluster.groups[gid]:
                status = await self.try_status(child)
                if status is not None and status["role"] == "leader":
                    found.append(child)
                    return True
            return False

        await self.wait_until(a_member_leads)
        return found[0]

    async def status(self, child):
        """Return the status of a server; repeat the request until it answers."""
        statuses = []

        async def answers():
            statuses.append(await self.try_status(child))
            return statuses[-1] is not None

        await self.wait_until(answers)
        return statuses[-1]

    async def try_status(self, child):
        """Return the status of a server; None without a quick answer."""
        return await self.ask(child, "status")

    async def ask(self, child, name, *args):
        """Make one call like a plain Perspective Broker script; return None without a quick answer."""
        try:
            [answer] = await self.call(child, (name, *args), seconds=STATUS_TIMEOUT_SECONDS)
        except CancelledError:
            raise
        except Exception:
            return None
        return None if isinstance(answer, Exception) else answer

    async def call(self, child, *calls, seconds=TIMEOUT_SECONDS):
        """Make calls like a plain Perspective Broker script, over one connection; return the answers or errors."""
        from twisted.internet.endpoints import clientFromString
        from twisted.spread import pb

        factory = pb.PBClientFactory()
        port = await clientFromString(self.reactor, child.endpoint).connect(factory)
        answers = []
        try:
            root = await factory.getRootObject().addTimeout(seconds, self.reactor)
            for name, *args in calls:
                try:
                    answers.append(await root.callRemote(name, *args).addTimeout(seconds, self.reactor))
                except CancelledError:
                    raise
                except Exception as error:
                    answers.append(error)
        finally:
            port.transport.abortConnection()
        return answers

    async def sleep(self, seconds):
        await deferLater(self.reactor, seconds)

    async def wait_until(self, condition, *args):
        """Wait until ``await condition(*args)`` is true."""
        deadline = self.reactor.seconds() + TIMEOUT_SECONDS
        while not await condition(*args):
            assert self.reactor.seconds() < deadline, f"not reached: {condition.__name__}"
            await self.sleep(0.05)

    async def wait_for_writes(self, writers, more=1):
        """Wait until this many more writes have been acknowledged."""
        enough = acknowledged(writers) + more

        async def written():
            return acknowledged(writers) >= enough

        await self.wait_until(written)

    def read_log(self, child):
        """Return the log of all processes of a server."""
        return (self.cluster.directory / f"{child.name}.log").read_text()

    async def in_thread(self, work, *args):
        return await deferToThread(work, *args)


class NodeHarness(ProcessHarness):
    """One kv-node instead of a cluster."""

    def __init__(self, path, *arguments):
        from twisted.internet import reactor

        self.reactor = reactor
        self.cluster = LocalGroups(reactor, path)
        [port] = free_ports(1)
        listen = f"tcp:{port}:interface=127.0.0.1"
        command = ["kv-node", "--data", str(path / "node"), "--listen", listen, *arguments]
        self.node = Child("node", f"tcp:127.0.0.1:{port}", command)
        self.cluster.controllers = [self.node]
        self.cluster.spawn(self.node)
        self.start_clients()


class Writer:
    """Appends numbered tokens to a key, one at a time, and records the outcomes."""

    def __init__(self, clerk, key):
        self.clerk = clerk
        self.key = key
        self.acknowledged = []
        self.unknown = []
        self.stopped = False

    async def run(self):
        count = 0
        while not self.stopped:
            count += 1
            token = f"{self.key}.{count};"
            try:
                await self.clerk.append(self.key, token, timeout=TIMEOUT_SECONDS)
            except OutcomeUnknown:
                self.unknown.append(token)
            except KVError as error:
                assert error.definite
            else:
                self.acknowledged.append(token)

    async def check(self):
        """Check that every acknowledged token is stored once and in order, and others at most once and only if their
        outcome is unknown."""
        found = [token + ";" for token in (await self.clerk.get(self.key, timeout=TIMEOUT_SECONDS)).split(";") if token]
        assert len(found) == len(set(found)), "a token is stored twice"
        assert [token for token in found if token not in self.unknown] == self.acknowledged


async def start_writers(harness, *keys):
    """Start a writer for each key; return the writers and a Deferred that fires when they have stopped."""
    writers = [Writer(harness.clerk, key) for key in keys or KEYS]
    harness.writers += writers
    running = gatherResults([ensureDeferred(writer.run()) for writer in writers], consumeErrors=True)
    return writers, running


async def stop_writers(harness, writers, running):
    """Stop the writers after WRITES_MIN writes, and check the stored values."""

    async def enough():
        return running.called or acknowledged(writers) > WRITES_MIN

    await harness.wait_until(enough)
    for writer in writers:
        writer.stopped = True
    await running
    for writer in writers:
        await writer.check()


def acknowledged(writers):
    """Return the number of acknowledged writes."""
    return sum(len(writer.acknowledged) for writer in writers)


def use_sitecustomize(monkeypatch, directory, source):
    """Run this code first in every Python process started from now on."""
    (directory / "sitecustomize.py").write_text(source)
    paths = [str(directory), *filter(None, [os.environ.get("PYTHONPATH")])]
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(paths))


async def run_command(harness, *arguments, error=None):
    """Run ``twisted-kv`` in another process; return its output. It must fail if the text of an error is given."""
    controllers = [word for endpoint in harness.cluster.controller_endpoints for word in ("-c", endpoint)]
    ended = await harness.in_thread(run_kv, *controllers, "--timeout", TIMEOUT_SECONDS, *arguments, "--json")
    if error is not None:
        assert (ended.status, ended.output) == (1, "") and error in ended.errors, ended
        return None
    assert ended.status == 0, ended.errors
    return json.loads(ended.output)


def joining_server(harness, consensus, gid, node):
    """Return a new server that waits to be added; ``gid`` 0: a controller."""
    [port] = free_ports(1)
    name = f"{f'group-{gid}' if gid else 'controller'}-{node}"
    arguments = ["kv-group", "--gid", str(gid)] if gid else ["kv-controller"]
    arguments += ["--node", str(node), "--data", str(harness.cluster.directory / name), "--consensus", consensus]
    arguments += ["--listen", f"tcp:{port}:interface=127.0.0.1", "--join"]
    for endpoint in harness.cluster.controller_endpoints if gid else ():
        arguments += ["--controller", endpoint]
    return Child(name, f"tcp:127.0.0.1:{port}", arguments)


def successor(harness, child, node, prefix=""):
    """Return a new server that can take the place of another one."""
    [port] = free_ports(1)
    name = f"{prefix}{child.name.rpartition('-')[0]}-{node}"
    left_out = {"--peer": None, "--controller": None, "--node": str(node), "--data": str(child_data(harness, name))}
    left_out["--listen"] = f"tcp:{port}:interface=127.0.0.1"
    service, *options = child.arguments
    arguments = [service]
    pairs = [option for option in options if option != "--join"]
    for option, value in zip(pairs[::2], pairs[1::2], strict=True):
        changed = left_out.get(option, value)
        arguments += [] if changed is None else [option, changed]
    if service == "kv-group":
        for endpoint in harness.cluster.controller_endpoints:
            arguments += ["--controller", endpoint]
    return Child(name, f"tcp:127.0.0.1:{port}", [*arguments, "--join"])


def child_data(harness, name):
    return harness.cluster.directory / name
