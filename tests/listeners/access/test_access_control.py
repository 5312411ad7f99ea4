"""The check of secrets that clients send. test_access_listeners.py has what the clients can see of it."""

from typing import Any

import pytest
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import Clock, deferLater
from twisted.logger import capturedLogs

from tests.support.fake_access import fake_access
from twisted_kv.errors import NotAuthorized
from twisted_kv.listeners.access.control import SECRET_CHARACTERS_MAX, Login
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport import scram

BOB = User("bob", verifier=scram.make_verifier("right", bytes(16), 2))
USERS = Users(1, (BOB, User("eve"), User("void", verifier=scram.make_verifier("", bytes(16), 2))))


class Logins:
    def __init__(self) -> None:
        self.clock, self.hash_count = Clock(), 0
        self.access = fake_access(self.clock, lambda: USERS)
        self.access.run_in_thread = self._hash  # type: ignore[method-assign]

    def _hash(self, work: Any) -> Any:
        self.hash_count += 1
        return deferLater(self.clock, 0.05, work)

    def at_once(self, *logins: tuple[str, str]) -> list[Any]:
        """Return the logins, or the classes of their errors."""
        results: list[Any] = []
        for login in logins:
            ensureDeferred(self.access.log_in("redis", "10.0.0.1", *login)).addBoth(results.append)
        self.clock.pump([1, 1])
        return [getattr(result, "type", result) for result in results]


@pytest.mark.parametrize(
    ("name", "secret", "hash_count"),
    [
        ("bob", "wrong", 1),
        ("eve", "", 1),
        ("nobody", "right", 1),
        *[(name, secret, 0) for name in ("bob", "void", "nobody") for secret in ("\ud800", "right\udfff")],
        ("a/b", "right", 0),
        ("bob", "x" * (SECRET_CHARACTERS_MAX + 1), 0),
    ],
    ids=lambda value: ascii(value)[:16],
)
def test_every_possible_name_costs_the_same(name: str, secret: str, hash_count: int) -> None:
    logins = Logins()
    assert (logins.at_once((name, secret)), logins.hash_count) == ([NotAuthorized], hash_count)


def test_a_pool_logs_in_with_one_hash() -> None:
    logins = Logins()
    for count in (50, 1):
        assert logins.at_once(*[("bob", "right")] * count) == [Login("user:bob", BOB.verifier)] * count
    assert logins.hash_count == 1


def test_unknown_names_have_the_same_salts_on_all_servers() -> None:
    """Otherwise a client that asks two servers would learn which users exist."""

    def salt(name: str, pepper: bytes = b"p" * 32) -> bytes:
        return fake_access(Clock(), lambda: USERS.with_pepper(pepper)).verifier_for(name).salt

    assert salt("ann") == salt("ann") != salt("eve") == salt("eve") and len(salt("ann")) == scram.SALT_BYTES
    assert salt("ann") != salt("ann", b"q" * 32), "they depend on a secret of the cluster"
    assert salt("ann", b"") != salt("ann", b""), "until the cluster has one, on one of the server"
    assert fake_access(Clock()).verifier_for("ann").cost == scram.COST


def test_refusals_are_logged_at_a_limited_rate() -> None:
    """They have the address, and the name, which is escaped and shortened."""
    logins = Logins()
    with capturedLogs() as events:
        logins.at_once(*[("bob\n\ud800" + "x" * 500, str(guess)) for guess in range(200)])
    assert 0 < len(events) <= 11 and sum(logins.access.refusal_counters.refused.values()) == 200
    assert (events[0]["peer"], events[0]["name"]) == ("10.0.0.1", "bob\\n\\ud800" + "x" * 55 + "…")
