"""The router of a fake Clerk, which passes every key to the Clerk's own ``put``."""

from twisted.internet.defer import fail, succeed
from twisted.internet.task import Clock

from twisted_kv.client.batching.pending_calls import ENTRY
from twisted_kv.client.calls.transactions import Transacted
from twisted_kv.client.settings import CLIENT_SETTINGS
from twisted_kv.errors import BadRequest, Unavailable


class SingleCalls:
    settings = CLIENT_SETTINGS

    def __init__(self, clerk):
        self._clerk = clerk
        self.clock = Clock()
        self.bulk_window = None

    def deadline_after(self, timeout):
        return timeout

    def seconds_until(self, deadline):
        return deadline

    async def count_shards(self, deadline):
        return 1

    def leader_of(self, shard):
        return None

    def write_bulk(self, key, encoded, count, timeout):
        return fail(BadRequest("write the keys one by one"))

    def begin(self, verb, key, value, default, timeout):
        if verb == ENTRY:  # a dump reads the revisions of job keys
            return succeed((key, self._clerk.data[key], 1, 1, 1))
        return self._clerk.put(key, value, timeout=timeout)

    def transact(self, when, then, otherwise, timeout, turn=0):
        (put,) = then
        stored = self._clerk.put(put.key, put.value, ttl=put.ttl, timeout=timeout)
        return stored.addCallback(lambda _: Transacted(True, (None,), 0))

    async def report_restore(self, report, timeout):
        raise Unavailable("there is no server to log this")
