"""Clients that keep creating things that the servers must free: collections, users, watches and cursors.

Every step uses new names. The Redis clients connect to the first host, because only its processes run long enough to
show a leak.
"""

from __future__ import annotations

import secrets
import time
from contextlib import ExitStack
from itertools import islice

from twisted_kv.blocking import Clerk, ControllerClerk
from twisted_kv.redis.execution.caches import PAGE_BYTES_MAX
from twisted_kv.transport import scram

EXPIRING_PREFIX = "expiring:"
FIELD = "x" * 50
COLLECTION = {f"field{number}": FIELD for number in range(200)}
"""Large enough for pages, which have no time to live. A much larger one would displace the whole history that moves
with its shard, so the watch of the run would resync."""
WATCHES_PER_STEP = 20
HASH_COST = 16
"""The usual cost takes 16 MiB, which the heap keeps or returns unpredictably. That would hide a leak, or fake one."""


class Churn:
    """Each public method but ``fill_page_cache`` is the step of one client.

    Args:
        login: the arguments of a Redis client for the first host.
    """

    def __init__(self, clerk: Clerk, admin: ControllerClerk, login: dict[str, object]) -> None:
        self._clerk, self._admin, self._login = clerk, admin, login
        self._redis = self._connect()

    def fill_page_cache(self) -> None:
        """Fill the listener's cache of pages, which would otherwise grow for minutes. No watch may be open yet."""
        # The fields have the usual size, because the cache counts stored bytes, and small fields need more memory.
        fields = {f"field{number}": FIELD for number in range(20 * len(COLLECTION))}
        for number in range(2 + PAGE_BYTES_MAX // (len(FIELD) * len(fields))):
            key = f"{EXPIRING_PREFIX}filler{number}"
            self._redis.pipeline().hset(key, mapping=fields).expire(key, 1).execute()
        while next(self._clerk.keys(f"redis:{EXPIRING_PREFIX}"), None):
            time.sleep(0.5)

    def expire_collection(self, number: int) -> None:
        """Write a collection that expires without being read again."""
        key = f"{EXPIRING_PREFIX}{number}"
        self._redis.pipeline().hset(key, mapping=COLLECTION).expire(key, 2).execute()

    def scan(self, number: int) -> None:
        """Finish one scan, and abandon two others."""
        if not self._redis.exists("catalog"):
            self._redis.sadd("catalog", *[f"item{each}" for each in range(1000)])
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
        name, password = f"guest{number}", secrets.token_hex(16)
        verifier = scram.make_verifier(password, secrets.token_bytes(scram.SALT_BYTES), HASH_COST)
        self._admin.set_user(name, reads=["redis:"], verifier=verifier)
        try:
            time.sleep(1)  # servers receive the user table in the background
            with self._connect(username=name, password=password) as redis:
                assert redis.eval(f"return redis.call('exists', 'none') + {number}", 0) == number
        finally:
            self._admin.remove_user(name)

    def _connect(self, **user: str):
        from redis import Redis

        return Redis(**self._login | user)
