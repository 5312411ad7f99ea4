"""Eviction of sessions, compared with a simple model, also if the object is created at any later moment."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule, run_state_machine_as_test

from twisted_kv.state_machine import sessions as eviction_module
from twisted_kv.state_machine.commands import Done, Expired
from twisted_kv.state_machine.sessions import SessionEvictor, SessionInfo, Sessions

DIGEST = 7


class EvictionComparison(RuleBasedStateMachine):
    """The model is a dict of all sessions; it searches all of them for the one to evict."""

    def __init__(self) -> None:
        super().__init__()
        self.shares = SessionEvictor(())
        self.held: dict[int, SessionInfo] = {}
        self.uses = 0
        self.last = 0

    def totals(self, of: str) -> dict[bytes, int]:
        found: dict[bytes, int] = {}
        for held in self.held.values():
            found[held.owner] = found.get(held.owner, 0) + (1 if of == "count" else held.weight)
        return found

    def first(self, of: str, spared: int = 0) -> int:
        """The rule itself: the owner with the most, the oldest use among equals; of that owner the oldest session."""
        totals = self.totals(of)
        oldest = {owner: min(h.used for h in self.held.values() if h.owner == owner) for owner in totals}
        for owner in sorted(totals, key=lambda owner: (-totals[owner], oldest[owner])):
            found = next(held.number for held in self.held.values() if held.used == oldest[owner])
            if found != spared:
                return found
        raise AssertionError("there are others")

    def use(self, number: int, owner: bytes) -> None:
        self.uses += 1
        known = self.held.get(number, SessionInfo(number, owner, 0, 0))
        self.held[number] = known._replace(used=self.uses)
        self.shares.record_use(number, known.owner, self.uses)
        self.last = number

    @rule(owner=st.sampled_from([b"", b"admin:a", b"user:b", b"user:c"]))
    def open(self, owner: bytes) -> None:
        self.use(max(self.held, default=0) + 1, owner)

    @precondition(lambda self: self.held)
    @rule(choice=st.integers(0, 100))
    def use_again(self, choice: int) -> None:
        number = sorted(self.held)[choice % len(self.held)]
        self.use(number, self.held[number].owner)

    @precondition(lambda self: self.held)
    @rule(choice=st.integers(0, 100), weight=st.integers(0, 5))
    def weigh(self, choice: int, weight: int) -> None:
        held = self.held[sorted(self.held)[choice % len(self.held)]]
        self.shares.add_weight(held.owner, weight - held.weight)
        self.held[held.number] = held._replace(weight=weight)

    @precondition(lambda self: self.held)
    @rule()
    def give_up_one_of_most(self) -> None:
        number = self.shares.pick_by_count()
        assert number == self.first("count")
        self.go(number)

    @precondition(lambda self: len(self.held) > 1)
    @rule()
    def give_up_one_of_the_heaviest(self) -> None:
        self.use(self.last if self.last in self.held else max(self.held), b"")
        number = self.shares.pick_by_weight(self.last)
        assert number == self.first("weight", self.last)
        self.go(number)

    @rule()
    def create_again(self) -> None:
        """As after a restart or a move: only the stored rows are left."""
        self.shares = SessionEvictor(reversed(self.held.values()))

    def go(self, number: int) -> None:
        held = self.held.pop(number)
        self.shares.add_weight(held.owner, -held.weight)
        self.shares.remove(number, held.owner)


@pytest.mark.slow
def test_the_evicted_session_agrees_with_a_model() -> None:
    run_state_machine_as_test(
        EvictionComparison, settings=settings(max_examples=40, stateful_step_count=40, deadline=None)
    )


def test_a_user_with_too_many_sessions_loses_its_own() -> None:
    """Mallory, who has no rights and can only open sessions, does not evict those of others."""
    sessions = Sessions(sessions_max=100)
    bob = [sessions.open(bytes([number]) * 16, "user:bob") for number in range(10)]
    for number in bob:
        assert sessions.recall(number, 1, 0, DIGEST) is None
        sessions.record(number, 1, DIGEST, Done("old"))
    mallory = [sessions.open(number.to_bytes(16, "big"), "user:mallory") for number in range(1000)]
    assert len(sessions) == 100
    assert [sessions.recall(number, 1, 0, DIGEST) for number in bob] == [Done("old")] * 10
    assert sessions.recall(mallory[-91], 1, 0, DIGEST) == Expired()
    assert sessions.recall(mallory[-90], 1, 0, DIGEST) is None


def test_a_user_with_too_large_results_loses_its_own_sessions() -> None:
    """Results of 1,000 bytes each, of which 4,000 are stored."""
    sessions = Sessions(result_bytes_max=1000)

    def hold(caller: str, nonce: int) -> int:
        number = sessions.open(nonce.to_bytes(16, "big"), caller)
        assert sessions.recall(number, 1, 0, DIGEST) is None
        sessions.record(number, 1, DIGEST, Done("x" * 1000))
        return number

    bob = hold("user:bob", 0)
    mallory = [hold("user:mallory", nonce) for nonce in range(50)]
    assert sessions.recall(bob, 1, 0, DIGEST) == Done("x" * 1000)
    assert [sessions.recall(number, 1, 0, DIGEST) for number in mallory[-4:-2]] == [Expired(), Done("x" * 1000)]


def test_a_restored_replica_evicts_the_same_sessions() -> None:
    """Restarted, or received with the shard, at any point."""
    one = Sessions(sessions_max=8)
    callers = ["", "user:a", "user:b", "admin:c"]
    for step in range(200):
        caller = callers[step * step % 7 % 4]
        number = one.open((step * 31 % 23).to_bytes(16, "big"), caller)
        if one.recall(number, step, 0, DIGEST) is None:
            one.record(number, step, DIGEST, Done("v"))
        if step % 3:
            continue
        rows = dict(one.rows())
        other = Sessions(sessions_max=8)
        for name in sorted(rows):
            other.load(name, rows[name])
        other.open(b"n" * 16, callers[step % 4])
        one.open(b"n" * 16, callers[step % 4])
        assert other.digest() == one.digest()


def test_an_eviction_looks_at_few_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    """However many sessions and owners there are."""
    looked: list[object] = []
    entry = eviction_module._Ranking._entry
    monkeypatch.setattr(
        eviction_module._Ranking, "_entry", lambda ranking, name: (looked.append(name), entry(ranking, name))[1]
    )
    evictor = SessionEvictor(SessionInfo(number, b"%d" % (number % 50), number, 0) for number in range(1, 501))
    looked.clear()
    for number in range(501, 1501):
        evictor.record_use(number, b"mallory", number)
        victim = evictor.pick_by_count()
        evictor.remove(victim, b"mallory" if victim > 500 else b"%d" % (victim % 50))
    assert len(looked) <= 5 * 1000
