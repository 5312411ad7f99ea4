"""Clients that keep creating things that the servers must free: collections, users, watches and cursors.

Every step uses new names. The Redis clients connect to the first host, because only its processes run long enough to
show a leak.
"""

import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import islice

from twisted_kv.blocking import Clerk, ControllerClerk
from twisted_kv.listeners.redis.cursors import CURSORS_MAX
from twisted_kv.listeners.redis.execution.caches import KEY_BYTES_MAX, PAGE_BYTES_MAX
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.transport import scram

EXPIRING_PREFIX = "expiring:"
FIELD = "x" * 50
COLLECTION = {f"field{number}": FIELD for number in range(200)}
"""Large enough for pages, which have no time to live. A much larger one would displace the whole history that moves
with its shard, so the watch of the run would resync."""
WATCHES_PER_STEP = 20
FILLING_THREADS = 20
HASH_COST = 16
"""The usual cost takes 16 MiB, which the application's heap keeps or returns unpredictably, like a leak."""


class Churn:
    """Each public method is the step of one client, except for the ``fill`` methods.

    Those bring a bounded store to its limit before the run. It would otherwise grow for hours, and look like a leak.

    Args:
        login: the arguments of a Redis client for the first host.
    """

    def __init__(self, clerk: Clerk, admin: ControllerClerk, login: dict[str, object]) -> None:
        self._clerk, self._admin, self._login = clerk, admin, login
        self._redis = self._connect()

    def fill_page_cache(self) -> None:
        """Fill the listener's cache of pages. No watch may be open yet."""
        # The fields have the usual size, because the cache counts stored bytes, and small fields need more memory.
        fields = {f"field{number}": FIELD for number in range(20 * len(COLLECTION))}
        for number in range(2 + PAGE_BYTES_MAX // (len(FIELD) * len(fields))):
            key = f"{EXPIRING_PREFIX}filler{number}"
            self._redis.pipeline().hset(key, mapping=fields).expire(key, 1).execute()
        self._wait_for_expiry()

    def fill_key_cache(self) -> None:
        """Fill the listener's cache of keys. No watch may be open yet."""
        value, batch = 4 * FIELD, 100
        for first in range(0, KEY_BYTES_MAX // (2 * len(value)), batch):
            pipeline = self._redis.pipeline()
            for number in range(first, first + batch):
                pipeline.set(f"{EXPIRING_PREFIX}string{number}", value, ex=1, nx=True)
            pipeline.execute()
        self._wait_for_expiry()

    def fill_cursors(self) -> None:
        """Fill the listener's tables of open and used cursors."""
        self._write_catalog()
        batch = 100
        for _ in range(CURSORS_MAX // batch):
            cursors = [0] * batch
            for _ in range(2):
                pipeline = self._redis.pipeline(transaction=False)
                for cursor in cursors:
                    pipeline.sscan("catalog", cursor)
                cursors = [cursor for cursor, _ in pipeline.execute()]

    def fill_audit_log(self) -> None:
        """Fill the controllers' audit log twice. Their files are largest when they merge a full log's records."""

        def add_and_remove(number: int) -> None:
            for _ in range(MACHINE_SETTINGS.replicated.audit_records // FILLING_THREADS):
                self._add_user(f"filler{number}")
                self._admin.remove_user(f"filler{number}")

        with ThreadPoolExecutor(FILLING_THREADS) as pool:
            [*pool.map(add_and_remove, range(FILLING_THREADS))]

    def expire_collection(self, number: int) -> None:
        """Write a collection that expires without being read again."""
        key = f"{EXPIRING_PREFIX}{number}"
        self._redis.pipeline().hset(key, mapping=COLLECTION).expire(key, 2).execute()

    def scan(self, number: int) -> None:
        """Finish one scan, and abandon two others."""
        self._write_catalog()
        assert len({*self._redis.sscan_iter("catalog")}) == 1000
        self._redis.sscan("catalog")
        assert [*islice(self._clerk.keys("register/"), 1 + number % 100)]

    def watch(self, number: int) -> None:
        """Open watches on a long-lived Clerk, receive one change, and close them."""
        keys = [f"briefly watched/{number}/{each}" for each in range(WATCHES_PER_STEP)]
        with ExitStack() as stack:
            watches = [stack.enter_context(self._clerk.watch(key)) for key in keys]
            self._clerk.put(keys[0], "here")
            assert next(watches[0]).value == "here"
        self._clerk.delete(keys[0])

    def replace_user(self, number: int) -> None:
        """Create a user who logs in and runs a new script, and remove that user."""
        name = f"guest{number}"
        password = self._add_user(name)
        try:
            time.sleep(1)  # servers receive the user table in the background
            with self._connect(username=name, password=password) as redis:
                assert redis.eval(f"return redis.call('exists', 'none') + {number}", 0) == number
        finally:
            self._admin.remove_user(name)

    def _add_user(self, name: str) -> str:
        password = secrets.token_hex(16)
        verifier = scram.make_verifier(password, secrets.token_bytes(scram.SALT_BYTES), HASH_COST)
        self._admin.set_user(name, reads=["redis:"], verifier=verifier)
        return password

    def _write_catalog(self) -> None:
        if not self._redis.exists("catalog"):
            self._redis.sadd("catalog", *[f"item{each}" for each in range(1000)])

    def _wait_for_expiry(self) -> None:
        while next(self._clerk.keys(f"redis:{EXPIRING_PREFIX}"), None):
            time.sleep(0.5)

    def _connect(self, **user: str):
        from redis import Redis

        return Redis(**self._login | user)
