from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import Clock

from twisted_kv.errors import NotAuthorized, Overloaded, Unavailable
from twisted_kv.listeners.access.login_throttle import (
    HASHED_AT_ONCE,
    IN_PROGRESS_MAX,
    LOGINS_AT_ONCE,
    LOGINS_PER_SECOND,
    PER_ADDRESS_MAX,
    PER_NAME_MAX,
    REFUSED_SECONDS,
    WAITING_MAX,
    LoginThrottle,
)
from twisted_kv.transport.rate_limit import HashedKeys

FLOOD, HOME = "10.0.0.66", "10.0.0.1"


class Env:
    """Logins whose checks the test finishes, in the order in which they started."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.attempts = LoginThrottle(self.clock)
        self.checks: list[tuple[str, str, Deferred[str]]] = []
        self.results: list[tuple[str, str, Any]] = []

    def begin(self, place: str, name: str) -> Any:
        """Start a login; return its result, if it has one at once."""

        async def check() -> str:
            held: Deferred[str] = Deferred()
            self.checks.append((place, name, held))
            return await held

        def over(result: Any) -> None:
            value = getattr(result, "value", result)
            self.results.append((place, name, value))

        before = len(self.results)
        ensureDeferred(self.attempts.run(place, name, check)).addBoth(over)
        return self.results[-1][2] if len(self.results) > before else None

    def finish(self, right: bool) -> tuple[str, str]:
        """Finish the oldest check."""
        place, name, held = self.checks.pop(0)
        if right:
            held.callback("in")
        else:
            held.errback(NotAuthorized("no"))
        return place, name


@pytest.fixture
def env() -> Env:
    return Env()


def test_few_logins_are_checked_at_once_in_their_order(env: Env) -> None:
    places = [f"10.0.1.{count}" for count in range(HASHED_AT_ONCE + 3)]
    for place in places:
        env.begin(place, "root")
    assert [place for place, _, _ in env.checks] == places[:HASHED_AT_ONCE]
    assert [env.finish(True)[0] for _ in places] == places
    assert [value for _, _, value in env.results] == ["in"] * len(places)


def test_a_flood_of_one_address_delays_others_by_few_checks(env: Env) -> None:
    refused = [env.begin(FLOOD, f"name{count}") for count in range(500)]
    assert refused.count(None) == PER_ADDRESS_MAX + WAITING_MAX
    assert {type(each) for each in refused if each is not None} == {Overloaded}
    assert env.begin(HOME, "root") is None
    before = 0
    while env.finish(before >= PER_ADDRESS_MAX)[0] != HOME:
        before += 1
    assert before == PER_ADDRESS_MAX
    assert env.results[-1] == (HOME, "root", "in"), "failed logins do not delay those of others"


def test_many_users_of_one_address_wait_for_their_turn(env: Env) -> None:
    env.attempts._slots = HashedKeys(bytes(16))  # no three of these names share a key
    names = [f"user{count}" for count in range(PER_ADDRESS_MAX + WAITING_MAX)]
    assert {env.begin(HOME, name) for name in names} == {None}
    assert [env.finish(True)[1] for _ in names] == names
    assert [value for _, _, value in env.results] == ["in"] * len(names) and not env.attempts._address_slots


def test_a_flood_by_one_name_does_not_stop_another_one(env: Env) -> None:
    refused = [env.begin(HOME, "bob") for _ in range(500)]
    assert refused[:PER_NAME_MAX] == [None] * PER_NAME_MAX
    assert isinstance(refused[-1], Overloaded)
    assert env.begin(HOME, "root") is None


def test_a_failed_login_is_answered_after_a_delay_and_counts_until_then(env: Env) -> None:
    for _ in range(PER_NAME_MAX):
        env.begin(HOME, "root")
        env.finish(False)
    assert env.results == []
    assert isinstance(env.begin(HOME, "root"), Overloaded)
    env.clock.advance(REFUSED_SECONDS)
    assert [type(value) for _, _, value in env.results] == [Overloaded, NotAuthorized, NotAuthorized]
    assert env.begin(HOME, "root") is None


def test_failed_logins_are_limited_by_name_and_address(env: Env) -> None:
    refilled = int(LOGINS_AT_ONCE * REFUSED_SECONDS * LOGINS_PER_SECOND)
    for _ in range(LOGINS_AT_ONCE + refilled):
        assert env.begin(FLOOD, "root") is None
        env.finish(False)
        env.clock.advance(REFUSED_SECONDS)
    error = env.begin(FLOOD, "root")
    assert isinstance(error, Overloaded) and 0 < error.retry_after <= 1 / LOGINS_PER_SECOND
    assert env.checks == []
    for place, name in ((FLOOD, "alice"), (HOME, "root")):
        assert env.begin(place, name) is None
    env.clock.advance(error.retry_after)
    assert env.begin(FLOOD, "root") is None


def test_logins_that_could_not_be_checked_do_not_count(env: Env) -> None:
    for _ in range(LOGINS_AT_ONCE + 1):
        env.begin(HOME, "bob")
        env.checks.pop(0)[2].errback(Unavailable("no leader"))
        env.clock.advance(REFUSED_SECONDS / 2)
        assert env.results == []
        env.clock.advance(REFUSED_SECONDS / 2)
        assert isinstance(env.results.pop()[2], Unavailable)


def test_successful_logins_do_not_count(env: Env) -> None:
    for _ in range(3 * LOGINS_AT_ONCE):
        assert env.begin(HOME, "root") is None
        env.finish(True)
    assert env.results == [(HOME, "root", "in")] * (3 * LOGINS_AT_ONCE)


def test_all_addresses_together_have_a_limit(env: Env) -> None:
    """Some addresses share a key by chance, and reach their own limit first."""
    addresses = iter(f"10.1.{count // 256}.{count % 256}" for count in range(65_536))
    let_in = 0
    while let_in < IN_PROGRESS_MAX:
        let_in += env.begin(next(addresses), "root") is None
    assert all(isinstance(env.begin(next(addresses), "root"), Overloaded) for _ in range(20))
    env.finish(True)
    assert any(env.begin(next(addresses), "root") is None for _ in range(20))
