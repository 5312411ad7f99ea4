"""Compares the followers' copies of a space with the leader's, for ``etcdctl endpoint hashkv``.

In etcd, each member hashes its own data, and the operator compares the hashes. Here every listener reads from the
leader, so the listener must compare the replicas itself. A follower can be read only at its current revision. Keys that
have changed since the leader's page are therefore skipped, and so is a follower that does not respond.
"""

from collections.abc import Sequence
from typing import Final

from twisted_kv.client.clerk import Clerk
from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import CALL_TIMEOUT_SECONDS, KIB
from twisted_kv.common.entry import Entry
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.state_machine.commands import SCANS, KeyRange, RangePage, ReadRange
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.transport.protocol import ANSWERS, KV_SCAN

ANSWER_SECONDS: Final = 1.0
PAGE_KEYS: Final = 1000
PAGE_BYTES: Final = 256 * KIB


class ReplicaCheck:
    """One comparison of a space's replicas."""

    def __init__(self, clerk: Clerk) -> None:
        self._clerk = clerk
        self._router = clerk.router
        self._silent: set[str] = set()

    async def find_differing(self, bounds: KeyRange, entries: Sequence[Entry], revision: int) -> str | None:
        """Return the endpoint of a follower that contradicts all of the leader's entries in a range at a revision."""
        shard = shard_of(bounds[0], await self._router.count_shards(self._router.deadline_after(None)))
        leader = self._router.leader_of(shard)
        for endpoint in () if leader is None else sorted({*leader.endpoints} - {leader.server} - self._silent):
            found = await self._read(endpoint, shard, bounds)
            if found is None:
                self._silent.add(endpoint)
            elif await self._differs(found, entries, revision):
                return endpoint
        return None

    async def _differs(self, found: dict[str, Entry], entries: Sequence[Entry], revision: int) -> bool:
        expected = {entry.key: _content(entry) for entry in entries}
        if any(each.revision <= revision and _content(each) != expected.get(key) for key, each in found.items()):
            return True
        for key in sorted(expected.keys() - found.keys()):  # it may have been deleted since
            if (entry := await self._clerk.entry(key)) is not None and entry.created <= revision:
                return True
        return False

    async def _read(self, endpoint: str, shard: int, bounds: KeyRange) -> dict[str, Entry] | None:
        router, found = self._router, dict[str, Entry]()
        deadline = router.clock.seconds() + CALL_TIMEOUT_SECONDS
        while router.clock.seconds() < deadline:
            names = router.caller, router.cluster
            query = ReadRange((shard,), *bounds, False, PAGE_KEYS, PAGE_BYTES, "entries", *names, by_follower=True)
            try:
                page = ANSWERS.decode(await router.network.call(endpoint, KV_SCAN, SCANS.encode(query), ANSWER_SECONDS))
            except NotSent, LostAnswer, Malformed:
                break
            if not isinstance(page, RangePage) or (page.missing and not page.is_locked):
                break
            if page.is_locked:
                await router.pause(ANSWER_SECONDS / 10)
                continue
            found |= {key: Entry(*fields) for key, fields in zip(page.keys, page.values, strict=True)}
            if page.rest is None:
                return found
            bounds = page.rest
        return None


def _content(entry: Entry) -> tuple[object, ...]:
    return entry.value, entry.revision, entry.created, entry.version
