"""Hosts as real processes, run by the commands of the manual, and clients that check what was acknowledged."""

import json
import os
import secrets
import shutil
import signal
import threading
import time
from contextlib import suppress
from functools import partial

from tests.support import real_processes
from tests.support.real_processes import LIMIT_SECONDS, RealServers, run_kv, server_command
from twisted_kv import KVError
from twisted_kv.blocking import Clerk
from twisted_kv.settings.client_environment import read_credentials_file
from twisted_kv.storage.read_only import process_with_lock

wait_until = partial(real_processes.wait_until, poll_seconds=1.0)
"""Most conditions start a command, which takes processor time from the servers."""


class RealHosts(RealServers):
    """Hosts with numbers. By default each has a random address of loopback, so that tests need no free ports.

    Args:
        on_host: returns the command that runs a command on the machine of a host.
    """

    def __init__(self, path, subnet=None, on_host=lambda number, command: command):
        super().__init__(path)
        self.subnet = subnet or f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}"
        self.admin = 1
        self._on_host = on_host

    def address(self, number):
        return f"{self.subnet}.{number}"

    def data(self, number):
        return self.path / f"host-{number}"

    def log_file(self, name):
        return self.path / f"host-{name}.log"

    def spawn(self, name, *arguments):
        return self.spawn_command(name, self._on_host(name, server_command(*arguments)))

    def start(self, number, *options, servers=1):
        """Start a host for the first time, or with an empty disk. With ``servers=None`` it counts its cores."""
        slots = () if servers is None else ("--servers", servers)
        self.restart(number, "--address", self.address(number), *slots, *options)

    def restart(self, number, *options):
        self.spawn(number, "kv-host", "--data", self.data(number), *options)

    def refusal(self, number):
        """Wait until a host has ended with an error, and return its line."""
        assert self.processes.pop(number).wait(LIMIT_SECONDS) == 1
        return [line for line in self.log(number).splitlines() if line.startswith("kv-host: ")][-1]

    def kill(self, *numbers, signum=signal.SIGKILL):
        """End hosts, and wait until their servers have ended too."""
        super().kill(*numbers, signum=signum)
        real_processes.wait_until(lambda: not any(map(self.server_pids, numbers)), "the servers have ended")

    def wipe(self, number):
        shutil.rmtree(self.data(number))

    def server_pids(self, number):
        """Return name → process id of the servers that run in the directory of a host."""
        found = {lock.parent.name: process_with_lock(str(lock.parent)) for lock in self.data(number).glob("*/lock")}
        return {name: pid for name, pid in found.items() if pid}

    def run(self, *arguments, status=0, **options):
        """Run twisted-kv with only these arguments. Return standard output, or standard error after a failure."""
        ended = run_kv(*arguments, status=status, **options)
        return ended.errors if ended.status and not ended.output else ended.output

    def kv(self, *arguments, **options):
        """Run twisted-kv as an administrator on the host ``admin``."""
        seconds = LIMIT_SECONDS - 20 if {"init", "remove", "--hosts", "--wait"} & {*arguments} else 60
        return self.run("--data", self.data(self.admin), "--timeout", seconds, *arguments, **options)

    def found(self, *options, count=1, servers=1, host_options=()):
        """Start so many hosts as a cluster that replaces a lost host soon, and return the token."""
        soon = () if "--replace-after" in options else ("--replace-after", 10)
        return self.found_with(lambda _: host_options, *soon, *options, count=count, servers=servers)

    def found_with(self, options_of, *options, count, servers=1):
        """Start so many hosts as a cluster, and return the token.

        Args:
            options_of: returns the options of the host with a number.
            options: of ``host init``.
        """
        self.start(1, *options_of(1), servers=servers)
        token = self.kv("host", "init", *options).splitlines()[-1]
        for number in range(2, count + 1):
            self.start(number, "--join", token, *options_of(number), servers=servers)
        self.settle(*range(1, count + 1))
        return token

    def overview(self):
        return json.loads(self.kv("host", "list", "--json", status=None))

    def settle(self, *numbers):
        """Wait until exactly these hosts answer, and nothing is left to do. Return number → names of its servers."""
        wanted = {self.address(number) for number in numbers}

        def at_rest():
            with suppress(ValueError):  # the controllers have not answered
                overview = self.overview()
                hosts = [
                    each for each in overview["hosts"] if not each["silent_seconds"] and each["state"] != "removed"
                ]
                roles = {server["role"] for host in hosts for server in host["servers"]}
                if (
                    not overview["steps"]
                    and {each["name"] for each in hosts} == wanted
                    and roles <= {"leader", "voter"}
                ):
                    return {int(h["name"].rpartition(".")[2]): [s["name"] for s in h["servers"]] for h in hosts}
            return None

        return wait_until(at_rest, f"hosts {numbers} are at rest")

    def kill_leader(self):
        """Kill the process of the leading controller, which its host starts again."""

        def leader():
            for host in self.overview()["hosts"]:
                for server in [each for each in host["servers"] if each["gid"] == 0 and each["role"] == "leader"]:
                    return self.server_pids(int(host["name"].rpartition(".")[2])).get(server["name"])
            return None

        os.kill(wait_until(leader, "a controller leads"), signal.SIGKILL)

    def credentials(self):
        """Return the file of an application."""
        file = self.path / "app.toml"
        self.kv("user", "set", "app", "--reads", "", "--writes", "", "--out", file)
        return file


class Writers:
    """Clients that append numbers to keys of their own, with one Clerk that is never replaced."""

    def __init__(self, file, count=4):
        controllers, credentials = read_credentials_file(str(file))
        self._clerk = Clerk(controllers, credentials=credentials, timeout=60)
        self._stopping = threading.Event()
        self.acknowledged, self._unknown = {}, set()
        self.longest_seconds = 0.0
        self._threads = [threading.Thread(target=self._write, args=(each,), daemon=True) for each in range(count)]
        for thread in self._threads:
            thread.start()

    @property
    def count(self):
        return sum(map(len, [*self.acknowledged.values()]))

    def _write(self, writer):
        number = 0
        while not self._stopping.wait(0.05):
            number += 1
            key, begun = f"writer-{writer}/{number % 8}", time.monotonic()
            try:
                self._clerk.append(key, f"{number},")
                self.acknowledged.setdefault(key, []).append(number)
            except KVError as error:
                if not error.definite:
                    self._unknown.add((key, number))
            self.longest_seconds = max(self.longest_seconds, time.monotonic() - begun)

    def wait_for_more(self):
        count = self.count + 20
        wait_until(lambda: self.count >= count, "clients write")

    def check(self):
        """Stop, and check that each key has exactly its acknowledged numbers, in their order."""
        self.wait_for_more()
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        with self._clerk:
            for key, numbers in self.acknowledged.items():
                stored = [int(each) for each in self._clerk.get(key).split(",")[:-1]]
                assert [each for each in stored if (key, each) not in self._unknown] == numbers, key
