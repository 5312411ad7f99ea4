from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from twisted_kv.state_machine.commands import OPENS, READS, SCANS, WRITES, Open, Operation, Read, Scan, Write
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.transport.protocol import KV_OPEN, KV_READ, KV_SCAN, KV_WRITE, WHO
from twisted_kv.web.slow_requests import KEPT_MAX, SLOW_SECONDS, SlowRequests

SHARDS = 64
WRITE = WRITES.encode(Write(tuple(Operation("p", f"canary {n}", "canary", 1, n, 1) for n in range(20))))


class Env:
    """Handlers that answer when the test wants."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.answers: list[Deferred[bytes]] = []
        self.slow = SlowRequests(self.clock, lambda: 1_000.0 + self.clock.seconds(), lambda: SHARDS)
        verbs = (KV_WRITE, KV_READ, KV_SCAN, KV_OPEN, WHO)
        self.handlers = self.slow.with_timing(dict.fromkeys(verbs, self.handler))

    def handler(self, body: bytes) -> Deferred[bytes]:
        self.answers.append(Deferred())
        return self.answers[-1]

    def ask(self, verb: str, body: bytes, seconds: float, answer: Any = b"answer") -> list[Any]:
        results: list[Any] = []
        self.handlers[verb](body).addBoth(results.append)
        self.clock.advance(seconds)
        self.answers.pop().callback(answer)
        return results


@pytest.fixture
def env() -> Env:
    return Env()


def test_fast_requests_are_not_recorded(env: Env) -> None:
    assert env.ask(KV_WRITE, WRITE, SLOW_SECONDS * 0.9) == [b"answer"]
    assert env.slow.recent() == []


def test_a_slow_request_is_recorded_without_keys_and_values(env: Env) -> None:
    assert env.ask(KV_WRITE, WRITE, 0.25) == [b"answer"]
    [recorded] = env.slow.recent()
    assert (recorded["at"], recorded["kind"], recorded["operations"], recorded["ms"]) == (1000.25, "write", 20, 250.0)
    assert not recorded["failed"] and len(recorded["shards"]) == 8
    assert set(recorded["shards"]) <= {shard_of(f"canary {n}", SHARDS) for n in range(20)}
    assert "canary" not in repr(recorded)


@pytest.mark.parametrize(
    ("verb", "body", "kind", "operations", "shards"),
    [
        (KV_READ, READS.encode(Read(("k",))), "read", 1, [shard_of("k", SHARDS)]),
        (KV_SCAN, SCANS.encode(Scan(7, None, 10)), "scan", 1, [7]),
        (KV_OPEN, OPENS.encode(Open((3, 1), bytes(16))), "open", 2, [1, 3]),
        (KV_READ, b"nonsense", "read", 0, []),
    ],
)
def test_shards_of_every_kind_of_request(
    env: Env, verb: str, body: bytes, kind: str, operations: int, shards: list[int]
) -> None:
    env.ask(verb, body, 1.0)
    [recorded] = env.slow.recent()
    assert (recorded["kind"], recorded["operations"], recorded["shards"]) == (kind, operations, shards)


def test_a_failed_request_is_recorded_and_fails(env: Env) -> None:
    [failure] = env.ask(KV_READ, READS.encode(Read(("k",))), 1.0, Failure(ValueError("no")))
    assert failure.check(ValueError)
    assert env.slow.recent()[0]["failed"]


def test_other_handlers_are_unchanged(env: Env) -> None:
    assert env.handlers[WHO] == env.handler


def test_the_last_requests_are_kept(env: Env) -> None:
    for _ in range(KEPT_MAX + 3):
        env.ask(KV_WRITE, WRITE, 1.0)
    recorded = env.slow.recent()
    assert len(recorded) == KEPT_MAX
    assert recorded[-1]["at"] == 1000 + KEPT_MAX + 3
