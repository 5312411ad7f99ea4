from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail, succeed
from twisted.internet.task import Clock, deferLater

from twisted_kv.cli.bench import CLEANUP_SECONDS, KEYS, PREFIX, Workload, bench, parse_mix, percentile, summarize
from twisted_kv.errors import NotAuthorized, OutcomeUnknown, Unavailable

LATENCY_SECONDS = 0.01


class Clerk:
    """A Clerk that needs LATENCY_SECONDS for each measured call, and counts the calls."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.data: dict[str, Any] = {}
        self.gets = self.puts = self.in_flight = self.most = 0
        self.error: Exception | None = None
        self.undeletable = ""

    def get(self, key: str) -> Deferred[Any]:
        assert key in self.data
        self.gets += 1
        return self._later()

    def put(self, key: str, value: Any) -> Deferred[None]:
        assert key.startswith(PREFIX)
        if key not in self.data:
            self.data[key] = value
            return succeed(None)
        self.puts += 1
        return self._later()

    def delete(self, key: str, *, timeout: float) -> Deferred[bool]:
        assert timeout == CLEANUP_SECONDS
        if self.undeletable:
            return Deferred() if self.undeletable == "silent" else fail(Unavailable("no server"))
        return succeed(self.data.pop(key, None) is not None)

    def _later(self) -> Deferred[Any]:
        self.in_flight += 1
        self.most = max(self.most, self.in_flight)
        return deferLater(self.clock, LATENCY_SECONDS).addCallback(self._ended)

    def _ended(self, _: None) -> Any:
        self.in_flight -= 1
        return fail(self.error) if self.error else None


def run(load: Workload, clerks: int = 1, error: Exception | None = None) -> tuple[Any, list[Clerk]]:
    clock = Clock()
    asked = [Clerk(clock) for _ in range(clerks)]
    for clerk in asked:
        clerk.error = error
        clerk.data = asked[0].data
    ended: list[Any] = []
    ensureDeferred(bench(asked, load, clock.seconds, Random(1), print)).addBoth(ended.append)
    while not ended:
        clock.advance(LATENCY_SECONDS)
    return ended[0], asked


def test_the_loop_is_closed() -> None:
    """Each client always has one operation in flight."""
    found, [clerk] = run(Workload(clients=5, seconds=1.0, get_share=0.5, value_bytes=7))
    assert clerk.most == 5
    assert found.operations == clerk.gets + clerk.puts == pytest.approx(5 * 100, abs=10)
    assert found.ops_per_second == pytest.approx(500, rel=0.05)
    assert (found.p50_ms, found.p99_ms) == (pytest.approx(10), pytest.approx(10))
    assert 0.4 < clerk.gets / found.operations < 0.6


def test_the_keys_are_deleted_at_the_end() -> None:
    _, [clerk] = run(Workload(1, 0.05, 1.0, 7))
    assert clerk.data == {}
    assert clerk.puts == 0


@pytest.mark.slow
@pytest.mark.parametrize("at", [0.0, 0.02], ids=["filling", "under load"])
def test_the_keys_are_deleted_after_an_interruption(at: float) -> None:
    clock, lines = Clock(), []
    clerk = Clerk(clock)
    if not at:
        clerk.put = lambda key, value: clerk.data.update({key: value}) or clerk._later()
    ended: list[Any] = []
    running = ensureDeferred(bench([clerk], Workload(5, 9, 0.5, 7), clock.seconds, Random(1), lines.append))
    running.addBoth(ended.append)
    clock.advance(at)
    assert len(clerk.data) == KEYS and ended == []
    running.cancel()
    assert ended[0].check(CancelledError)
    assert (clerk.data, lines) == ({}, [])


@pytest.mark.slow
@pytest.mark.parametrize("how", ["refused", "silent"])
def test_keys_that_may_be_left_are_reported(how: str) -> None:
    """If deletions are refused, or interrupted by a second Ctrl-C."""
    clock, lines = Clock(), []
    clerk = Clerk(clock)
    clerk.undeletable = how
    running = ensureDeferred(bench([clerk], Workload(1, 9, 0.5, 7), clock.seconds, Random(1), lines.append))
    running.addErrback(lambda failure: failure.trap(CancelledError))
    running.cancel()
    if how == "silent":
        assert lines == []
        running.cancel()
    assert lines == [f"up to {KEYS} keys of the benchmark are left; they begin with {PREFIX}"]


class Refused(Clerk):
    """Every call fails, puts with ``error``."""

    def put(self, key: str, value: Any) -> Deferred[None]:
        assert self.error is not None
        return fail(self.error)


@pytest.mark.parametrize(
    ("error", "left"),
    [(NotAuthorized("not yours"), 0), (Unavailable("no answer"), 0), (OutcomeUnknown("lost"), KEYS)],
    ids=["not authorized", "unavailable", "unknown"],
)
def test_keys_that_were_certainly_not_written_are_not_reported(error: Exception, left: int) -> None:
    clock, lines, ended = Clock(), [], []
    clerk = Refused(clock)
    clerk.error, clerk.undeletable = error, "refused"
    running = ensureDeferred(bench([clerk], Workload(1, 9, 0.5, 7), clock.seconds, Random(1), lines.append))
    running.addErrback(ended.append)
    assert ended[0].value is error
    assert lines == ([f"up to {left} keys of the benchmark are left; they begin with {PREFIX}"] if left else [])


def test_clients_share_the_connections() -> None:
    found, clerks = run(Workload(clients=4, seconds=0.05, get_share=0.0, value_bytes=7), clerks=2)
    assert [clerk.most for clerk in clerks] == [2, 2]
    assert found.errors == 0


def test_errors_are_counted_and_raised_if_nothing_succeeds() -> None:
    failure, _ = run(Workload(2, 0.05, 0.0, 1), error=Unavailable("no server"))
    assert failure.check(Unavailable)
    assert summarize([0.001], 3, 1.0).errors == 3


def test_an_error_while_the_keys_are_written_is_raised() -> None:
    class Full(Clerk):
        def put(self, key: str, value: Any) -> Deferred[None]:
            return fail(OutcomeUnknown("lost"))

    ended: list[Any] = []
    clock = Clock()
    ensureDeferred(bench([Full(clock)], Workload(1, 1, 0, 1), clock.seconds, Random(1), print)).addBoth(ended.append)
    assert ended[0].check(OutcomeUnknown)


@pytest.mark.slow
@given(st.lists(st.floats(0, 1), min_size=1), st.integers(1, 100))
def test_percentiles_match_their_definition(figures: list[float], percent: int) -> None:
    """The nearest-rank percentile is the smallest value that is not below ``percent`` of all."""
    ranked = sorted(figures)
    found = percentile(ranked, percent)
    assert sum(each <= found for each in ranked) * 100 >= percent * len(ranked)
    below = [each for each in ranked if each < found]
    assert len(below) * 100 < percent * len(ranked)


def test_all_results_are_0_without_operations() -> None:
    assert summarize([], 0, 0.0).as_json() == dict.fromkeys(summarize([], 0, 0.0).as_json(), 0)


@pytest.mark.parametrize(("mix", "share"), [("50/50", 0.5), ("0/1", 0.0), ("100/0", 1.0), ("1/3", 0.25)])
def test_the_share_of_gets_in_a_mix(mix: str, share: float) -> None:
    assert parse_mix(mix) == share


@pytest.mark.parametrize("mix", ["", "50", "50/", "/50", "0/0", "a/b", "-1/2", "50:50"])
def test_an_invalid_mix_is_refused(mix: str) -> None:
    with pytest.raises(ValueError, match="GETS/PUTS"):
        parse_mix(mix)


def test_there_are_enough_keys() -> None:
    assert KEYS >= 1000


def test_keys_that_were_there_before_are_left_alone() -> None:
    clerk, ended = Clerk(clock := Clock()), []
    clerk.data[f"{PREFIX}0"] = "mine"
    load = Workload(clients=1, seconds=0.1, get_share=0.5, value_bytes=1)
    ensureDeferred(bench([clerk], load, clock.seconds, Random(1), print)).addBoth(ended.append)
    while not ended:
        clock.advance(LATENCY_SECONDS)
    assert clerk.data == {f"{PREFIX}0": "mine"}
