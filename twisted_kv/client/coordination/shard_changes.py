"""Reads the changes to a key range as the servers send them: in pages, with whole entries and revisions.

Programs use ``KeyWatch``. This module is for interfaces that expose revisions, such as the etcd listener.
"""

from collections.abc import Sequence
from typing import Final

from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.batching.key_router import KeyRouter
from twisted_kv.client.routing.failed_attempts import RETRYABLE
from twisted_kv.errors import Unavailable, by_name
from twisted_kv.state_machine.commands import WATCHES, ChangesPage, KeyRange, ReadChanges, ShardPosition
from twisted_kv.state_machine.readable_ranges import ANY
from twisted_kv.transport.protocol import KV_WATCH, ErrorAnswer

UNAVAILABLE_SECONDS: Final = 10.0
POLL_SECONDS_MIN: Final = 1.0
"""A request that took longer than this was a long poll, which shows that a leader is serving the shards."""
NO_LIMIT_SECONDS: Final = 1e9


async def next_changes(
    router: KeyRouter,
    clock: IReactorTime,
    bounds: KeyRange,
    positions: Sequence[ShardPosition],
    ranges: Sequence[KeyRange] = (),
    seconds: float = 0.0,
    expectation: int = ANY,
) -> ChangesPage:
    """Return the next changes after these positions. The page has no changes if the long poll timed out.

    Args:
        positions: how far the caller has read in each shard. The shards should belong to one group. If any position has
            the revision FROM_NOW_ON, the server answers immediately, with or without changes.
        ranges, seconds, expectation: as in ReadChanges.
    Returns:
        a page that contains at least one of the shards.
    Raises:
        Unavailable: no group has served the first shard for UNAVAILABLE_SECONDS, or another cluster has replaced this
            one.
    """
    cluster = router.cluster
    deadline, retries = clock.seconds() + UNAVAILABLE_SECONDS, 0
    while cluster in ("", router.cluster):
        leader = router.leader_of(positions[0].shard)
        answer = None
        if leader is not None and await leader.wait_for_route(deadline - clock.seconds()):
            asked_at = clock.seconds()
            names = router.caller, router.cluster
            query = ReadChanges(tuple(positions), *bounds, *names, tuple(ranges), seconds, expectation, True)
            answer = await leader.attempt(KV_WATCH, WATCHES.encode(query), NO_LIMIT_SECONDS)
            if clock.seconds() - asked_at > POLL_SECONDS_MIN:
                deadline, retries = clock.seconds() + UNAVAILABLE_SECONDS, 0
        if isinstance(answer, ErrorAnswer) and not isinstance(error := by_name(answer.error, answer.text), Unavailable):
            raise error
        if isinstance(answer, ChangesPage) and (answer.positions or answer.lost):
            return answer
        if clock.seconds() >= deadline:
            raise Unavailable(f"no group has served shard {positions[0].shard} for {UNAVAILABLE_SECONDS:g} s")
        if leader is not None and isinstance(answer, RETRYABLE):
            await router.pause(leader.retry_delay())
        else:
            await router.find_again([position.shard for position in positions], deadline, retries)
            retries += 1
    raise Unavailable("another cluster has replaced this one")
