"""Latency, errors, slow calls and load samples, from requests whose answers and timing the test chooses."""

from collections.abc import Iterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec import Raw
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.replica import load_sampler, request_meter
from twisted_kv.replica.handlers.base import HandlerContext, Handlers
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.load_sampler import BUDGET, SAMPLES_MIN, WINDOW_SECONDS
from twisted_kv.replica.request_contents import KEYS_MAX, contents_of, keys_in
from twisted_kv.replica.request_meter import RequestMeter
from twisted_kv.replica.slow_requests import KEPT_MAX, KEPT_PER_SECOND, SLOW_SECONDS
from twisted_kv.replica.stats import Stats
from twisted_kv.replica.tasks.voting import Voted
from twisted_kv.replica.waiting_calls import IDLE_SECONDS, WAITING_MAX
from twisted_kv.state_machine.bulk_writes import BULK_WRITES, BulkWrite
from twisted_kv.state_machine.commands import (
    LOCKED,
    OPENS,
    READS,
    SCANS,
    UNDECIDED,
    WRITES,
    Done,
    ErrorOutcome,
    Open,
    Operation,
    OtherRange,
    Read,
    ReadAt,
    ReadRange,
    ReadSteps,
    Scan,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.commit_commands import (
    ABORTED,
    DECISION_READS,
    TURNS,
    WAIT_REQUESTS,
    ReadDecisions,
    TakeTurn,
    WaitRequest,
)
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.transactions import Condition, Step, Transaction, encode_in_turn
from twisted_kv.transport.protocol import (
    ANSWERS,
    KV_OPEN,
    KV_READ,
    KV_SCAN,
    KV_WAIT,
    KV_WATCH,
    KV_WRITE,
    Busy,
    ErrorAnswer,
    NotLeading,
    Outcomes,
    Unsettled,
)

SHARDS = 64
ANN = "user:ann"
DONE = Done()
PURCHASE = Transaction(then=(Step("p", "order", "1"), Step("p", "sold", "1")))
PURCHASE_ID = (shard_of("order", SHARDS), 7, 1)


def write(*keys: str, caller: str = ANN) -> bytes:
    return WRITES.encode(Write(tuple(Operation("p", key, "canary", 7, n, 1) for n, key in enumerate(keys, 1)), caller))


def transact(transaction: Transaction = PURCHASE, sequence: int = 1, turn: int = 0) -> bytes:
    return WRITES.encode(Write((Operation("x", "order", encode_in_turn(transaction, turn), 7, sequence, 1),), ANN))


def held(kind: Any, body: bytes) -> bytes:
    return WAIT_REQUESTS.encode(WaitRequest(kind, body, 1.5, ANN))


def decision(sequence: int = 1) -> bytes:
    return held("decisions", DECISION_READS.encode(ReadDecisions(((*PURCHASE_ID[:2], sequence),))))


class Env:
    def __init__(self) -> None:
        self.clock, self.stats = Clock(), Stats()
        self.locked: set[str] = set()
        cross_shard = SimpleNamespace(is_locked=lambda access, _: not self.locked.isdisjoint(access.used.names))
        machine: Any = SimpleNamespace(configuration=SimpleNamespace(shards=(100,) * SHARDS), cross_shard=cross_shard)
        self.meter = RequestMeter(self.clock, 100, machine, self.stats)
        context = HandlerContext(1, 100, lambda: None, LongPolls(self.clock), self.stats, str, self.meter.observer)
        self.handlers = Handlers(context)

    def ask(self, verb: str, body: bytes, seconds: float, answer: Any) -> Any:
        """Answer a request after some time; a list contains its outcomes. Return a failure instead of raising it."""
        answering: Deferred[Any] = Deferred()
        results: list[Any] = []
        self.handlers._handler(verb, lambda _: answering)(body).addBoth(results.append)
        self.clock.advance(seconds)
        answering.callback(Outcomes(1, tuple(answer)) if isinstance(answer, list) else answer)
        assert isinstance(results[0], bytes) or results[0] is answer, results
        return results[0]

    def slow(self, *fields: str) -> list[tuple[Any, ...]]:
        return [tuple(call[name] for name in fields) for call in self.meter.slow_calls(1000 + self.clock.seconds())]

    def latency(self, kind: str) -> tuple[int, float]:
        return sum(self.stats.latencies[kind].counts), round(self.stats.latencies[kind].sum, 6)

    def rates(self, table: str) -> dict[str, tuple[float, float]]:
        rows = self.meter.busiest()[table]
        return {row.get("key") or row["user"]: (row["reads_per_second"], row["writes_per_second"]) for row in rows}


@pytest.fixture
def env() -> Env:
    return Env()


def test_fast_calls_are_only_counted(env: Env) -> None:
    env.ask(KV_WRITE, write("a", "b"), SLOW_SECONDS * 0.9, [DONE, DONE])
    assert (env.slow(), env.latency("write")) == ([], (2, 0.18))


def test_a_slow_batch_is_one_entry_without_values(env: Env) -> None:
    keys = [f"key {n}" for n in range(20)]
    env.ask(KV_WRITE, write(*keys), 0.25, [DONE] * 20)
    assert env.slow("at", "kind", "operations", "ms", "failed") == [(1000.25, "write", 20, 250.0, False)]
    assert env.slow("user", "key", "waited_for") == [(ANN, "key 0", "commit")]
    assert env.slow("shards") == [(sorted({shard_of(key, SHARDS) for key in keys})[:8],)]
    assert "canary" not in repr(env.meter.slow_calls(0))


@pytest.mark.parametrize(
    ("verb", "body", "answer", "expected"),
    [
        (KV_READ, READS.encode(Read(("k",))), [DONE], [("read", 1, [shard_of("k", SHARDS)])]),
        (KV_SCAN, SCANS.encode(Scan(7, None, 10)), DONE, [("scan", 1, [7])]),
        (KV_OPEN, OPENS.encode(Open((3, 1), bytes(16))), [DONE, DONE], [("open", 2, [1, 3])]),
        (KV_WRITE, write("k"), NotLeading(1, 2), []),
        (KV_WATCH, b"", DONE, []),
        (KV_READ, b"nonsense", ErrorAnswer(1, "BadRequest", ""), []),
        (KV_WAIT, held("write", WRITES.encode(Write((Operation("t", "k", "text", 1, 1, 1),)))), Busy(1, 1), []),
    ],
    ids=["read", "scan", "open", "redirected", "watch", "malformed", "malformed transaction"],
)
def test_every_kind_of_request(env: Env, verb: str, body: bytes, answer: Any, expected: list[Any]) -> None:
    env.ask(verb, body, 1.0, answer)
    assert env.slow("kind", "operations", "shards") == expected


UNTYPED: Codec[Any] = Codec(Any)
ODD_VALUES = [
    *(None, True, 0, -(2**63), 2**64 - 1, float("nan"), float("inf"), "", "\uffff", b"", [], {}, {1: 2}),
    Raw(b"\xa1\xff"),  # invalid UTF-8
    Raw(b"\x81\x80\x00"),  # a map as the key of a map
    Raw(b"\xc7\x0c\xff" + bytes(4) + b"\x7f" * 8),  # a timestamp out of range
    Raw(b"\x91" * 5000 + b"\x00"),  # deep nesting
]
NESTED = Transaction((Condition("k", "version", "="),), (Step("t", "", steps=Transaction(then=(Step("g", "j"),))),))
RANGES = ReadRange((1,), "a", "b", False, 1, 1, "keys", others=(OtherRange("c", "d", False, 1, "keys"),))
REQUESTS = {
    "put": (KV_WRITE, write("k")),
    "transaction": (KV_WRITE, transact(NESTED, turn=5)),
    "bulk": (KV_WRITE, WRITES.encode(Write((Operation("b", "k", BULK_WRITES.encode(BulkWrite({"k": ""})), 7, 1, 1),)))),
    "read": (KV_READ, READS.encode(Read(("k",)))),
    "open": (KV_OPEN, OPENS.encode(Open((1,), bytes(16)))),
    "scan": (KV_SCAN, SCANS.encode(Scan(7, None, 10))),
    "ranges": (KV_SCAN, SCANS.encode(RANGES)),
    "steps": (KV_SCAN, SCANS.encode(ReadSteps("k", encode_in_turn(NESTED, 0)))),
    "revision": (KV_SCAN, SCANS.encode(ReadAt("a", "b"))),
    "held write": (KV_WAIT, held("write", transact(turn=5))),
    "decision": (KV_WAIT, decision()),
    "turn": (KV_WAIT, held("turn", TURNS.encode(TakeTurn(5, 1.0, read=("k",))))),
}


def damaged(value: Any) -> Iterator[Any]:
    """Yield copies in which one field is replaced, added or cut off, at any depth. The checksums remain valid."""
    yield from ODD_VALUES
    if isinstance(value, bytes):
        with suppress(Malformed):
            yield from map(UNTYPED.encode, damaged(UNTYPED.decode(value)))
    elif isinstance(value, list):
        for index, field in enumerate([*value, None]):
            yield value[:index]
            yield from ([*value[:index], each, *value[index + 1 :]] for each in damaged(field))


@pytest.mark.slow
@pytest.mark.parametrize("name", REQUESTS)
def test_measuring_a_malformed_request_does_not_change_the_response(env: Env, name: str) -> None:
    verb, valid = REQUESTS[name]
    outcomes = [(LOCKED,), (UNDECIDED,), (WrongGroup(1, 0),), (ErrorOutcome(ABORTED, ""),), (DONE, DONE), ()]
    answers = [ErrorAnswer(1, "BadRequest", ""), Busy(1, 1, True), *[Outcomes(1, each) for each in outcomes]]
    for body in map(UNTYPED.encode, damaged(UNTYPED.decode(valid))):
        for answer in answers:
            assert env.ask(verb, body, 1.0, answer) == ANSWERS.encode(answer)
    assert env.slow()


def test_a_failed_request_is_recorded_and_fails(env: Env) -> None:
    assert env.ask(KV_READ, READS.encode(Read(("k",))), 1.0, Failure(ValueError("no"))).check(ValueError)
    assert env.slow("failed", "error") == [(True, "Internal")]


def test_every_error_and_latency_is_counted_while_few_calls_are_sampled(env: Env) -> None:
    body = write("a", "b")
    for number in range(1000):
        env.ask(KV_WRITE, body, 0.001, [DONE, DONE if number % 10 else ErrorOutcome("WrongType", "b is no number")])
    assert {name: count for name, count in env.stats.errors.items() if count} == {"WrongType": 100}
    assert env.latency("write") == (2000, 2.0)


def test_the_slowest_calls_of_the_last_seconds_are_kept(env: Env) -> None:
    for _ in range(KEPT_MAX + 3):
        env.ask(KV_WRITE, write("k"), 1.0, [DONE])
    assert env.slow("at") == [(1004.0 + n,) for n in range(KEPT_MAX)]
    for ms in (110, 150, 120, 140, 130):
        env.ask(KV_WRITE, write("k"), ms / 1000, [DONE])
    assert env.slow("ms")[-KEPT_PER_SECOND:] == [(1000,), (150,), (140,)]


@pytest.mark.parametrize(
    ("verb", "kind", "body"),
    [
        (KV_WRITE, "write", transact()),
        (KV_READ, "read", READS.encode(Read(("sold",), ANN))),
        (KV_SCAN, "scan", SCANS.encode(ReadSteps("order", encode_in_turn(PURCHASE, 0), ANN))),
    ],
    ids=["write", "read", "scan"],
)
def test_a_call_includes_all_its_lock_waits(env: Env, verb: str, kind: str, body: bytes) -> None:
    env.locked = {"sold"}
    env.ask(verb, body, 0.25, [LOCKED])
    env.ask(KV_WAIT, held(kind, body), 1.5, [LOCKED])
    assert env.slow("ms", "unfinished") == [(1750, True)]
    env.ask(KV_WAIT, held(kind, body), 0.5, [DONE])
    assert env.slow("ms", "user", "key", "waited_for", "unfinished") == [(2250, ANN, "sold", "lock", False)]
    assert env.latency(kind) == (1, 2.25)


@pytest.mark.parametrize("position", [0, 1, 2], ids=["before the first answer", "while it waits", "after the result"])
@pytest.mark.parametrize(("locked", "key", "cause"), [("sold", "sold", "lock"), (None, "order", "group")])
def test_the_vote_says_what_a_transaction_waited_for(
    env: Env, position: int, locked: Any, key: str, cause: str
) -> None:
    steps = [lambda: env.ask(KV_WRITE, transact(), 0.01, [UNDECIDED]), lambda: env.ask(KV_WAIT, decision(), 1, [DONE])]
    steps.insert(position, lambda: env.meter.on_voted(Voted(PURCHASE_ID, ANN, 0.5, 200, locked)))
    for step in steps:
        step()
    assert env.slow("transaction", "user", "key", "waited_for", "waited_for_gid") == [(True, ANN, key, cause, 200)]
    assert env.latency("write") == (1, 1.01)


def test_the_steps_of_a_cross_group_transaction_are_not_searched(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every such transaction would pay for it, although its vote names the contended key."""
    monkeypatch.setattr(request_meter, "keys_in", searched := Mock(wraps=keys_in))
    env.ask(KV_WRITE, transact(), 1, [UNDECIDED])
    searched.assert_called_once_with("order")
    assert env.slow("key") == [("order",)]


def test_an_aborted_transaction_includes_its_retry(env: Env) -> None:
    for sequence, outcome in enumerate([ErrorOutcome(ABORTED, ""), DONE], 1):
        env.ask(KV_WRITE, transact(sequence=sequence), 0.01, [UNDECIDED])
        env.ask(KV_WAIT, decision(sequence), 1, [outcome])
    assert env.slow("ms", "failed") == [(2020, False)] and env.stats.errors[ABORTED] == 1


@pytest.mark.parametrize("idle_seconds", [0, IDLE_SECONDS + 1])
def test_an_abort_before_the_vote_is_one_failed_call_with_its_key(env: Env, idle_seconds: float) -> None:
    env.ask(KV_WRITE, transact(), 0.01, [UNDECIDED])
    env.ask(KV_WAIT, decision(), 1, [ErrorOutcome(ABORTED, "")])
    env.meter.on_voted(Voted(PURCHASE_ID, ANN, 1.0, 200, "sold"))
    env.clock.advance(idle_seconds)
    assert env.slow("key", "waited_for", "error", "unfinished") == [("sold", "lock", ABORTED, False)]


@pytest.mark.parametrize("sequences", [(1, 2), (2, 1)])
def test_an_uncontended_retry_keeps_the_contended_key(env: Env, sequences: tuple[int, int]) -> None:
    for sequence, outcome in enumerate([ErrorOutcome(ABORTED, ""), DONE], 1):
        env.ask(KV_WRITE, transact(sequence=sequence), 0.01, [UNDECIDED])
        env.ask(KV_WAIT, decision(sequence), 1, [outcome])
    for sequence in sequences:
        env.meter.on_voted(Voted((*PURCHASE_ID[:2], sequence), ANN, 1.0, 200, "sold" if sequence == 1 else None))
    assert env.slow("ms", "key", "waited_for") == [(2020, "sold", "lock")]


def test_equal_aborted_transactions_are_all_counted(env: Env) -> None:
    for sequence in (1, 2, 3):
        env.ask(KV_WRITE, transact(sequence=sequence), 0, [UNDECIDED])
    for sequence in (1, 2, 3):
        env.ask(KV_WAIT, decision(sequence), 1, [ErrorOutcome(ABORTED, "")])
    env.clock.advance(IDLE_SECONDS + 1)
    assert len(env.slow()) == 3 and env.latency("write") == (3, 6.0)


@pytest.mark.parametrize(
    ("answer", "cause"), [(Busy(1, 0.5, True), "overload"), (Unsettled(1, 0), "election"), ([WrongGroup(2, 0)], "move")]
)
def test_a_write_includes_its_retries(env: Env, answer: Any, cause: str) -> None:
    env.ask(KV_WRITE, write("k"), 0.01, answer)
    env.ask(KV_WRITE, write("k", caller="user:bob"), 0, [DONE])
    env.clock.advance(0.5)
    env.ask(KV_WRITE, write("k"), 0.01, [DONE])
    assert env.slow("ms", "waited_for", "failed") == [(520, cause, False)]


@pytest.mark.parametrize(("age", "ms"), [(2.0, 2510), (float("nan"), 510), (float("inf"), 3_600_510)])
def test_a_transaction_function_includes_its_earlier_attempts(env: Env, age: float, ms: int) -> None:
    env.ask(KV_WAIT, held("turn", TURNS.encode(TakeTurn(2**40, 1.0, age, read=("sold",)))), 0.5, [Done(True)])
    env.ask(KV_WRITE, transact(turn=2**40), 0.01, [DONE])
    assert env.slow("ms", "key", "waited_for") == [(ms, "sold", "conflict")]


def test_abandoned_calls_are_limited_and_expire(env: Env) -> None:
    count = WAITING_MAX + 5
    env.ask(KV_WRITE, write(*["k"] * count), 0.0, [LOCKED] * count)
    assert env.latency("write")[0] == 5
    env.ask(KV_WAIT, decision(), 1, [UNDECIDED])
    env.clock.advance(IDLE_SECONDS + 1)
    assert env.slow("ms", "unfinished") == [(1000, True)] and env.latency("write")[0] == count + 1


def test_keys_inside_transactions_and_bulk_writes_are_sampled(env: Env) -> None:
    inner = Step("t", "", steps=Transaction(then=(Step("g", "nested"), Step("p", "redis:h\uffff{redis:h}01", "x"))))
    bulk = Operation("b", "x", BULK_WRITES.encode(BulkWrite({"x": "1", "y" * 300: None})), 7, 1, 1)
    for _ in range(3):
        env.ask(KV_WRITE, transact(Transaction((Condition("checked", "version", "="),), (inner,))), 0, [DONE])
        env.ask(KV_WRITE, WRITES.encode(Write((bulk,), "user:bob")), 0, [DONE])
        env.ask(KV_WAIT, held("write", write("counted at its first attempt")), 0, [DONE])
        env.meter.on_read_at_once(Read(("local", "elsewhere"), ANN), [DONE, WrongGroup(1, 200)])
    written = dict.fromkeys(["redis:h", "x", "y" * 256 + "…"], (0, 3))
    assert env.rates("hot_keys") == dict.fromkeys(["checked", "nested", "local"], (3, 0)) | written
    assert env.rates("users") == {ANN: (3, 3), "user:bob": (0, 6)}
    env.clock.advance(WINDOW_SECONDS)
    assert env.meter.busiest() == {"users": [], "hot_keys": []}


def test_a_few_keys_are_taken_from_any_part_of_a_large_transaction() -> None:
    steps = tuple(Step("p", str(n), "") for n in range(10 * KEYS_MAX))
    [call] = contents_of(KV_WRITE, transact(Transaction(then=steps))).calls
    samples = [keys_in(call, (tenth + 0.5) / 10)[0] for tenth in range(10)]
    assert {*map(len, samples)} == {KEYS_MAX} and len(set().union(*samples)) == len(steps)


def test_a_heavy_load_is_estimated_from_few_samples(env: Env, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load_sampler, "keys_in", sampled := Mock(wraps=keys_in))
    for batch in range(1000):
        keys = tuple([f"{batch}/{n}" if n % 4 else "hot" for n in range(100)])
        env.ask(KV_READ, READS.encode(Read(keys, ANN)), 0.009, [DONE] * 100)
    assert env.rates("hot_keys") == {"hot": (pytest.approx(25 / 0.009, rel=0.25), 0)}
    assert env.rates("users") == {ANN: (pytest.approx(100 / 0.009, rel=0.15), 0)}
    assert sampled.call_count < 9 * BUDGET
    for _ in range(SAMPLES_MIN + 3):
        env.ask(KV_WRITE, write("afterwards"), 0, [DONE])
        env.clock.advance(1)
    assert "afterwards" in env.rates("hot_keys"), "a light load is sampled completely again"


def test_a_slow_transaction_names_the_key_of_a_busy_queue(env: Env) -> None:
    keys = ["order/1", "queue/{mail}/value/1"]
    for key in [keys[0], *[keys[1]] * 5]:
        env.ask(KV_WRITE, write(key), 0.0, Outcomes(1, (DONE,)))
    env.ask(KV_WRITE, transact(Transaction((), tuple(Step("p", key) for key in keys))), 1.0, Outcomes(1, (DONE,)))
    assert env.slow("key") == [(keys[1],)]


def test_a_queue_that_is_only_counted_now_and_then_is_not_hot(env: Env) -> None:
    for _ in range(SAMPLES_MIN + 2):
        env.ask(KV_READ, READS.encode(Read(("queue/{", "queue/{idle}/waiting/", "plain"), ANN)), 0, [DONE] * 3)
        env.ask(KV_WRITE, write("queue/{busy}/value/1"), 0, [DONE])
        env.clock.advance(1)
    assert env.rates("hot_keys").keys() == {"plain", "queue/{busy}/"}
