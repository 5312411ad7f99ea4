"""An application for run_upgrade.py, with whatever version of the package is on the path.

Arguments: a credentials file, a name, and the addresses of the hosts. It prints a line ``KIND ID`` for each change
that was acknowledged, and ends when its standard input is closed. Any error ends it with status 1: a Clerk must hide
the restart of a host. Only a client of Redis may lose its connection.
"""

import itertools
import os
import random
import sys
import threading
import traceback
from contextlib import suppress

import redis

from twisted_kv.blocking import Clerk
from twisted_kv.settings.client_environment import read_credentials_file

ACCOUNTS = [f"account/{number}" for number in range(16)]
SECONDS = 120
PAUSE_SECONDS = 0.25
REDIS_PORT = 6379


def connect_to_redis(file, address):
    secret = read_credentials_file(str(file))[1].secret
    options = {"ssl": True, "ssl_ca_certs": str(file), "socket_timeout": SECONDS, "retry": None}
    return redis.Redis(address, REDIS_PORT, username="app", password=secret, decode_responses=True, **options)


def add_to_collections(client, ids):
    """Add members to a collection of each type, in one transaction."""
    with client.pipeline() as pipeline:
        pipeline.rpush("list", *ids).sadd("set", *ids).hset("hash", mapping=dict.fromkeys(ids, "x"))
        pipeline.zadd("sorted", dict.fromkeys(ids, 1))
        for id in ids:
            pipeline.xadd("stream", {"id": id})
        pipeline.execute()


class Application:
    def __init__(self, file, name, *addresses):
        controllers, credentials = read_credentials_file(file)
        self.clerk = Clerk(controllers, credentials=credentials, timeout=SECONDS)
        self.name = name
        self.redis = itertools.cycle([connect_to_redis(file, address) for address in addresses])
        self.queue = self.clerk.queue("jobs", ttl=SECONDS)
        self.stopping = threading.Event()

    def report(self, kind, id):
        os.write(1, f"{kind} {id}\n".encode())

    def transfer(self, id):
        """A transaction over several shards."""
        source, target = random.sample(ACCOUNTS, 2)

        def move(tx):
            tx.put(source, str(int(tx.get(source)) - 1))
            tx.put(target, str(int(tx.get(target)) + 1))
            tx.put(f"transfer/{id}", f"{source} {target}")

        self.clerk.transaction(move)
        self.report("transfer", id)

    def collect(self, id):
        with suppress(redis.RedisError):
            add_to_collections(next(self.redis), [id])
            self.report("member", id)

    def work(self, id):
        self.queue.put(id)
        self.report("added", id)
        with self.queue.next() as job, self.clerk.lock("count", ttl=SECONDS):
            # Only the lock keeps this from losing counts.
            self.clerk.put("count", str(int(self.clerk.get("count", "0")) + 1))
        self.report("done", job.value)

    def repeat(self, step):
        for number in itertools.count():
            if self.stopping.wait(PAUSE_SECONDS):
                return
            step(f"{self.name}-{number}")

    def hold(self):
        """Keep a lock, a job and a transaction open from before the upgrade until after it."""
        attempts = []

        def wait(tx):
            attempts.append([tx.get(f"{self.name}/{account}") for account in ACCOUNTS])
            self.report("holding", self.name)
            self.stopping.wait()
            for account in ACCOUNTS:
                tx.put(f"{self.name}/{account}", "written")

        with self.queue.next() as job, self.clerk.lock(self.name, ttl=SECONDS) as lock:
            self.clerk.transaction(wait, timeout=100 * SECONDS)
            assert not lock.is_lost and len(attempts) == 1
        self.report("done", job.value)

    def run(self):
        threads = [threading.Thread(target=self.repeat, args=[s]) for s in (self.transfer, self.collect, self.work)]
        threads.append(threading.Thread(target=self.hold))
        for thread in threads:
            thread.start()
        sys.stdin.read()
        self.stopping.set()
        for thread in threads:
            thread.join()
        self.clerk.close()


def end_after(error):
    traceback.print_exception(error.exc_value)
    os._exit(1)


if __name__ == "__main__":
    threading.excepthook = end_after
    Application(*sys.argv[1:]).run()
