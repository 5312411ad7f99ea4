"""Fills three hosts through each listener.

Usage: ``python -m tests.operations.hosts.run_full_memory [--memory-max 1G] [LISTENER …]``.

One host is down during the filling, and catches up afterwards. Then all are killed and restarted while they are full,
everything that was acknowledged is read, and the keys are deleted. No container enforces the limit here. Instead the
resident memory of all processes of a host is added up twenty times a second, and must stay below it.
"""

import argparse
import json
import ssl
import sys
import tempfile
import threading
import time
from base64 import b64decode, b64encode
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.client import HTTPSConnection
from itertools import count, cycle
from pathlib import Path

import redis

from tests.support.real_hosts import RealHosts, wait_until
from twisted_kv import GroupFull, Overloaded, Unavailable
from twisted_kv.blocking import Clerk
from twisted_kv.settings.host_access import read_access
from twisted_kv.settings.option_values import read_memory

HOSTS = (1, 2, 3)
WRITERS = 4
FLOODERS = 32
"""So many clients write the largest values at once to the full group."""
SECONDS = 120
FILL_SECONDS = 600
"""The trial fails if a filling or a flood has not ended after this time."""
TTL_SECONDS = 3600
BATCHES = {"small": (1000, 100), "large": (1, 400_000), "expiring": (100, 4096), "flood": (1, 1_000_000)}
"""Kind → number of keys in a batch, and bytes of a value. The batches of the first three need about the same memory."""


def batch_of(kind, number):
    keys, size = BATCHES[kind]
    names = [f"trial/{kind}/{number}/{place}" for place in range(keys)]
    return {name: (name * (1 + size // len(name)))[:size].encode() for name in names}


class Busy(Exception):
    """A write has failed because the cluster is overloaded. It is not counted as acknowledged."""


class NativeClient:
    """Each client has ``write``, which returns False if a group is full, ``read`` and ``delete_all``."""

    def __init__(self, hosts, password):
        endpoints, credentials = read_access(str(hosts.data(1)))
        self.clerk = Clerk(endpoints, credentials=credentials, timeout=SECONDS)
        self.close = self.clerk.close

    def write(self, values, ttl):
        try:
            self.clerk.put_many(values, ttl=ttl)
        except GroupFull as error:
            assert error.gid == 1 and "--memory-max" in error.text
            return False
        except (Overloaded, Unavailable) as error:
            raise Busy from error
        return True

    def read(self, keys):
        return self.clerk.get_many(keys)

    def delete_all(self):
        self.clerk.delete_many(self.clerk.keys("trial/"))


class RedisClient:
    def __init__(self, hosts, password):
        trust = {"ssl": True, "ssl_ca_certs": str(hosts.data(1) / "tls" / "ca.pem")}
        login = {"username": "trial", "password": password}
        self._redis = redis.Redis(hosts.address(1), socket_timeout=SECONDS, **trust, **login)
        self.close = self._redis.close

    def write(self, values, ttl):
        pipeline = self._redis.pipeline(transaction=False)
        for key, value in values.items():
            pipeline.set(key, value, ex=ttl)
        try:
            errors = [reply for reply in pipeline.execute(raise_on_error=False) if reply is not True]
        except redis.exceptions.ConnectionError as error:  # too many large requests were waiting
            raise Busy from error
        if any(isinstance(error, redis.exceptions.TryAgainError) for error in errors):
            raise Busy
        assert all(isinstance(error, redis.exceptions.OutOfMemoryError) for error in errors), errors[:3]
        return not errors

    def read(self, keys):
        pipeline = self._redis.pipeline(transaction=False)
        for key in keys:
            pipeline.get(key)
        return dict(zip(keys, pipeline.execute(), strict=True))

    def delete_all(self):
        self._redis.flushdb()


class EtcdClient:
    STEPS_MAX = 125
    BUSY = ("etcdserver: request timed out", "etcdserver: too many requests", "context deadline exceeded")

    def __init__(self, hosts, password):
        trust = ssl.create_default_context(cafile=hosts.data(1) / "tls" / "ca.pem")
        self._connection = HTTPSConnection(hosts.address(1), 2379, timeout=SECONDS, context=trust)
        self.close, self._headers = self._connection.close, {}
        end = time.monotonic() + FILL_SECONDS
        while not self._headers:
            assert time.monotonic() < end, f"no login has succeeded in {FILL_SECONDS} s"
            with suppress(Busy):
                self._headers["Authorization"] = self._ask("auth/authenticate", name="trial", password=password)[
                    "token"
                ]

    def _ask(self, path, **request):
        answer = None
        with suppress(ConnectionError, ssl.SSLError):  # with too many large requests, the server does not read on
            self._connection.request("POST", f"/v3/{path}", json.dumps(request, default=self._text), self._headers)
            response = self._connection.getresponse()
            answer = None if response.status == 413 else json.loads(response.read())
        if answer is None or answer.get("message") in self.BUSY:
            self._connection.close()
            time.sleep(1)
            raise Busy
        assert answer.get("message") in (None, "etcdserver: mvcc: database space exceeded"), answer
        return answer

    @staticmethod
    def _text(data):
        return b64encode(data).decode()

    def write(self, values, ttl):
        lease = self._ask("lease/grant", TTL=ttl).get("ID") if ttl else 0
        puts = [{"request_put": {"key": key.encode(), "value": value, "lease": lease}} for key, value in values.items()]
        parts = [puts[first : first + self.STEPS_MAX] for first in range(0, len(puts), self.STEPS_MAX)]
        return lease is not None and all("header" in self._ask("kv/txn", success=part) for part in parts)

    def read(self, keys):
        prefix = keys[0].rpartition("/")[0].encode()
        found = self._ask("kv/range", key=prefix + b"/", range_end=prefix + b"0").get("kvs", ())
        return {b64decode(each["key"]).decode(): b64decode(each["value"]) for each in found}

    def delete_all(self):
        self._ask("kv/deleterange", key=b"trial/", range_end=b"trial0")


CLIENTS = {"native": NativeClient, "redis": RedisClient, "etcd": EtcdClient}


class MemoryMeter:
    """Records the most memory that the processes of one host have used together, without that of mapped files."""

    def __init__(self, hosts):
        self._hosts = hosts
        self._peak = (0, [])
        threading.Thread(target=self._measure, daemon=True).start()

    def take_peak(self):
        """Return the peak since the last call in bytes, and its parts."""
        peak, self._peak = self._peak, (0, [])
        return peak

    def _measure(self):
        while True:
            for process in [*self._hosts.processes.values()]:
                with suppress(OSError, IndexError):
                    children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
                    texts = [Path(f"/proc/{pid}/status").read_text() for pid in (process.pid, *children)]
                    parts = [1024 * int(text.partition("RssAnon:")[2].split()[0]) for text in texts]
                    self._peak = max(self._peak, (sum(parts), parts))
            time.sleep(0.05)


class Trial:
    def __init__(self, hosts, memory_max, kinds):
        self._hosts, self._memory_max, self._kinds = hosts, memory_max, kinds
        self._meter = MemoryMeter(hosts)
        self._numbers = count()
        self._acknowledged = []
        hosts.found_with(self._options, "--replace-after", -1, count=len(HOSTS))
        self._password = json.loads(hosts.kv("user", "set", "trial", "--admin", "--new-secret", "--json"))["secret"]

    def _options(self, number):
        address = self._hosts.address(number)
        listeners = ["--redis", f"tcp:6379:interface={address}", "--etcd", f"tcp:2379:interface={address}"]
        return ["--memory-max", self._memory_max, *listeners]

    @contextmanager
    def _client(self, listener):
        client = CLIENTS[listener](self._hosts, self._password)
        try:
            yield client
        finally:
            client.close()

    @contextmanager
    def _step(self, title):
        begun = time.monotonic()
        yield
        peak, parts = self._meter.take_peak()
        sizes = " + ".join([str(part >> 20) for part in parts])
        sys.stdout.write(f"{title}: {time.monotonic() - begun:.0f} s, at most {peak >> 20} MiB on a host ({sizes})\n")
        sys.stdout.flush()
        assert peak < read_memory(self._memory_max), "a container would have killed a process"
        assert not [number for number in HOSTS if "has ended, and is started again" in self._hosts.log(number)]
        assert all(process.poll() is None for process in self._hosts.processes.values())

    def _fill(self, listener, kinds, writers=WRITERS, refusals=1):
        """Write until each writer has been refused so often."""
        end = time.monotonic() + FILL_SECONDS

        def write(_):
            left = refusals
            with self._client(listener) as client:
                for kind in cycle(kinds):
                    assert time.monotonic() < end, f"a writer is not refused after {FILL_SECONDS} s"
                    number = next(self._numbers)
                    with suppress(Busy):
                        if client.write(batch_of(kind, number), TTL_SECONDS if kind == "expiring" else None):
                            self._acknowledged.append((kind, number))
                        elif not (left := left - 1):
                            return

        with ThreadPoolExecutor(writers) as pool:
            [*pool.map(write, range(writers))]

    def _members(self):
        """Return the status of the members of the group, if all have caught up."""
        with suppress(ValueError, KeyError):
            members = json.loads(self._hosts.kv("status", "--json", status=None))["groups"]["1"]
            if len(members) == len(HOSTS) and len({member["keys"] for member in members}) == 1:
                return members if any(member["role"] == "leader" for member in members) else None
        return None

    def run(self, listener):
        hosts = self._hosts
        with self._step(f"{listener}: filled while a host is down"):
            hosts.kill(3)
            self._fill(listener, self._kinds)
        with self._step(f"{listener}: the host has caught up"):
            hosts.restart(3, *self._options(3))
            member = wait_until(self._members, "the third member has the data")[0]
        figures = [member[name] >> 20 for name in ("bytes", "memory_need", "memory_limit")]
        sys.stdout.write("  {:,} keys with {} MiB need {} MiB of a limit of {} MiB\n".format(member["keys"], *figures))
        with self._step(f"{listener}: {FLOODERS} clients are refused large values"):
            self._fill(listener, ["flood"], FLOODERS, refusals=3)
        with self._step(f"{listener}: all have restarted"):
            hosts.kill(*HOSTS)
            for number in HOSTS:
                hosts.restart(number, *self._options(number))
            wait_until(self._members, "all members have loaded the data")
            self._fill(listener, ["large"])
            assert "group 1 is full" in hosts.kv("status", status=None)
        with self._step(f"{listener}: a lock, a backup and all reads"), self._client(listener) as client:
            with self._client("native") as native, native.clerk.lock("while full"):
                hosts.kv("backup", hosts.path / f"backup-{listener}")
            for kind, number in self._acknowledged:
                values = batch_of(kind, number)
                assert client.read([*values]) == values, (kind, number)
        with self._step(f"{listener}: deleted, and written again"), self._client(listener) as client:
            client.delete_all()
            wait_until(lambda: client.write(batch_of("large", 0), None), "writes succeed again")
            client.delete_all()
        keys = sum([BATCHES[kind][0] for kind, _ in self._acknowledged])
        sys.stdout.write(f"{listener}: all {keys:,} acknowledged writes are there\n")
        self._acknowledged.clear()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("listeners", nargs="*", default=[*CLIENTS], help=", ".join(CLIENTS))
    parser.add_argument("--memory-max", default="1G", help="of each host")
    parser.add_argument("--values", nargs="+", default=["small", "large", "expiring"], choices=BATCHES)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as path, RealHosts(path) as hosts:
        trial = Trial(hosts, given.memory_max, given.values)
        for listener in given.listeners:
            trial.run(listener)


if __name__ == "__main__":
    main()
