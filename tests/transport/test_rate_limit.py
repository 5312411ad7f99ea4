"""Token buckets per client."""

import os
from collections.abc import Hashable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.address import HostnameAddress, IPv4Address, UNIXAddress
from twisted.internet.task import Clock

from twisted_kv.transport.rate_limit import KEPT, SLOTS_KEY_BYTES, HashedKeys, TokenBuckets, client_network


@pytest.mark.slow
@given(
    st.integers(1, 5),
    st.sampled_from([0.25, 1.0, 8.0]),
    st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from([0.0, 0.125, 1.0, 30.0])), max_size=60),
)
def test_every_client_has_its_own_rate(burst: int, per_second: float, uses: list[tuple[str, float]]) -> None:
    """Compared with a plain calculation for each client."""
    clock = Clock()
    buckets = TokenBuckets(clock, burst, per_second)
    left: dict[Hashable, float] = dict.fromkeys("ab", float(burst))
    for client, pause in uses:
        clock.advance(pause)
        left = {name: min(float(burst), tokens + pause * per_second) for name, tokens in left.items()}
        wait = buckets.take(client)
        if left[client] >= 1:
            assert wait == 0.0
            left[client] -= 1
        else:
            assert wait == (1 - left[client]) / per_second


def test_a_token_can_be_returned() -> None:
    buckets = TokenBuckets(Clock(), 2, 1.0)
    buckets.give_back("bob")
    assert len(buckets) == 0
    assert [buckets.take("bob"), buckets.take("bob")] == [0.0, 0.0]
    buckets.give_back("bob")
    assert buckets.take("bob") == 0.0
    assert buckets.take("bob") == 1.0


def test_the_number_of_buckets_is_limited() -> None:
    buckets = TokenBuckets(Clock(), 1, 1.0, kept=3)
    for client in "abcd":
        buckets.take(client)
    assert len(buckets) == 3
    assert [buckets.take(client) for client in "dcba"] == [1.0, 1.0, 1.0, 0.0], (
        "the least recently used bucket is removed"
    )


def test_a_clock_that_was_set_back_adds_no_tokens() -> None:
    clock: Any = Clock()
    clock.advance(100.0)
    buckets = TokenBuckets(clock, 1, 1.0)
    buckets.take("bob")
    clock.rightNow = 50.0
    assert buckets.take("bob") == 1.0


def test_hashed_keys_are_limited_and_not_predictable() -> None:
    keys = HashedKeys(os.urandom(SLOTS_KEY_BYTES))
    assert keys.of("10.0.0.9", "bob") == keys.of("10.0.0.9", "bob")
    assert len({keys.of("10.0.0.9", f"user{number}") for number in range(1000)}) > 700
    assert all(0 <= keys.of("a", str(number)) < KEPT for number in range(1000))
    assert len({HashedKeys(os.urandom(SLOTS_KEY_BYTES)).of("10.0.0.9", "bob") for _ in range(20)}) > 15
    assert keys.of("a", "b") != keys.of("ab", "")


def test_a_client_network_is_an_address_without_its_port() -> None:
    assert (
        client_network(IPv4Address("TCP", "10.0.0.9", 1))
        == client_network(IPv4Address("TCP", "10.0.0.9", 2))
        == "10.0.0.9"
    )
    assert client_network(HostnameAddress(b"kv.example.org", 1)) != client_network("10.0.0.9")
    assert client_network(UNIXAddress("/run/kv")) == client_network(UNIXAddress("/run/kv"))
