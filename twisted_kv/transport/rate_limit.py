"""Rate limits per key (token buckets) with bounded memory.

A full bucket is not stored, because a missing bucket counts as full. If there are too many buckets, the least recently
used one is deleted. Keys that clients can choose freely should first be hashed into a fixed number of buckets
(``HashedKeys``).
"""

import hashlib
import ipaddress
from collections import OrderedDict
from collections.abc import Hashable
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime

KEPT: Final = 4096
SLOTS_KEY_BYTES: Final = 16


class TokenBuckets:
    """Buckets of ``burst`` tokens, each refilled at a rate of ``per_second``.

    >>> from twisted.internet.task import Clock
    >>> clock = Clock()
    >>> buckets = TokenBuckets(clock, burst=2, per_second=0.5)
    >>> [buckets.take("bob") for _ in range(3)], buckets.take("eve")
    ([0.0, 0.0, 2.0], 0.0)
    >>> clock.advance(2.0)
    >>> buckets.take("bob")
    0.0
    """

    def __init__(self, clock: IReactorTime, burst: float, per_second: float, kept: int = KEPT) -> None:
        assert burst >= 1 and per_second > 0 and kept >= 1
        self._clock = clock
        self._burst = float(burst)
        self._per_second = per_second
        self._kept = kept
        # The (tokens, time) for each key, with the most recently used last.
        self._left: OrderedDict[Hashable, tuple[float, float]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._left)

    def take(self, who: Hashable) -> float:
        """Take a token and return 0.0, or return the number of seconds until one is available."""
        tokens = self._tokens(who)
        if tokens < 1:
            return (1 - tokens) / self._per_second
        self._put(who, tokens - 1)
        return 0.0

    def give_back(self, who: Hashable) -> None:
        """Return a token that was taken."""
        self._put(who, self._tokens(who) + 1)

    def _tokens(self, who: Hashable) -> float:
        tokens, since = self._left.get(who, (self._burst, 0.0))
        return min(self._burst, tokens + max(0.0, self._clock.seconds() - since) * self._per_second)

    def _put(self, who: Hashable, tokens: float) -> None:
        self._left.pop(who, None)
        if tokens < self._burst:
            self._left[who] = tokens, self._clock.seconds()
        if len(self._left) > self._kept:
            self._left.popitem(last=False)


class HashedKeys:
    """Maps any number of names to at most KEPT bucket keys, using a keyed hash.

    An attacker therefore cannot evict a real name's bucket by inventing many names. Some names share a bucket, but
    nobody can predict which.

    Args:
        key: SLOTS_KEY_BYTES secret bytes.
    """

    def __init__(self, key: bytes) -> None:
        assert len(key) == SLOTS_KEY_BYTES
        self._key = key

    def of(self, *words: str) -> int:
        """Return the key for a sequence of words."""
        text = "\0".join(words).encode(errors="replace")
        return int.from_bytes(hashlib.blake2b(text, digest_size=8, key=self._key).digest(), "big") % KEPT


def client_network(peer: Any) -> str:
    """Return a client's address for rate limiting. For IPv6, this is the /64 network, which one client can own.

    >>> from twisted.internet.address import IPv6Address
    >>> client_network(IPv6Address("TCP", "2001:db8::beef:1", 5000))
    '2001:db8::/64'
    >>> client_network(IPv6Address("TCP", "::ffff:10.0.0.9", 5000))
    '10.0.0.9'
    """
    host = str(getattr(peer, "host", peer))
    try:
        address = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return host
    if isinstance(address, ipaddress.IPv4Address):
        return host
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.ip_network((address, 64), strict=False))
