from collections.abc import Sequence
from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.task import Clock

from twisted_kv.client.controller_clerk import Owner
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.group_changes import (
    CONFIGURED_SECONDS,
    complete_endpoints,
    find_unconfigured,
    is_foreign_group,
    verify_endpoints,
    verify_group,
    verify_readdress,
    wait_for_servers,
)
from twisted_kv.operations.cluster_status.query import RETRY_SECONDS
from twisted_kv.transport.protocol import Iam


class Admin:
    """A ControllerClerk whose probes return these answers, one after the other; the last one is repeated."""

    def __init__(self, *answers: list[Iam | None]) -> None:
        self.answers = list(answers)

    def probe(self, endpoints: Sequence[str], *, timeout: float) -> Deferred[dict[str, Iam | None]]:
        answers = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        return succeed(dict(zip(endpoints, answers, strict=True)))


def iam(identity: str = "X", gid: int = 100) -> Iam:
    return Iam(gid, 1, identity)


def identity(admin: Admin, endpoints: str = "abc") -> Any:
    clock = Clock()
    ended: list[Any] = []
    ensureDeferred(verify_group(admin, clock, 100, list(endpoints), 2.0)).addBoth(ended.append)
    while not ended:
        clock.advance(RETRY_SECONDS)
    assert clock.seconds() <= 2.0 + 2 * RETRY_SECONDS
    return ended[0]


@pytest.mark.parametrize("answers", [[iam(), iam(), iam()], [iam(), None, iam()], [iam(), iam(""), iam()]])
def test_a_majority_of_the_group_is_enough(answers: list[Iam | None]) -> None:
    """Also if the others do not answer or have not formed the group yet."""
    assert identity(Admin(answers)) == "X"


@pytest.mark.parametrize(
    "answers",
    [[iam(), None, None], [None, None, None], [iam(""), iam(""), iam("")], [iam("X"), iam("Y"), iam("Z")]],
    ids=["one", "none", "forming", "three groups"],
)
def test_without_a_majority_nothing_is_changed(answers: list[Iam | None]) -> None:
    """The error recommends --unchecked."""
    failure = identity(Admin(answers))
    assert failure.check(CommandRefused)
    assert "--unchecked" in failure.getErrorMessage()


def test_only_voters_count_for_the_majority() -> None:
    """A server that went on alone is one; two spares and a voter of three are none."""
    assert identity(Admin([Iam(100, 1, "X", voters=((1, "a"),)), None, None])) == "X"
    three = ((1, "a"), (2, "b"), (3, "c"))
    answers = [Iam(100, node, "X", voters=three) if node not in (2, 3) else None for node in range(1, 6)]
    assert identity(Admin(answers), "abcde").check(CommandRefused)


def test_a_spare_does_not_stand_for_the_address_of_a_voter() -> None:
    first, spare = [Iam(100, node, "X", voters=((1, "a"), (2, "b"))) for node in (1, 3)]
    ended: list[Any] = []
    ensureDeferred(complete_endpoints(Admin([first, spare]), ["a", "c"], "X")).addBoth(ended.append)
    assert ended == [["a", "c", "b"]]


def test_the_error_lists_missing_and_waiting_servers() -> None:
    message = identity(Admin([iam(""), None, iam("")])).getErrorMessage()
    assert "formed one group (no answer: b; waiting for the others: a, c); nothing was changed" in message
    assert "formed one group; nothing was changed" in identity(Admin([iam("X"), iam("Y"), iam("Z")])).getErrorMessage()


def test_servers_of_another_group_are_refused_at_once() -> None:
    failure = identity(Admin([iam(), iam(), iam(gid=101)]))
    assert failure.check(CommandRefused)
    assert "c is a server of group 101" in failure.getErrorMessage()
    assert "b is a controller" in identity(Admin([iam(), iam(gid=0), None])).getErrorMessage()


def test_a_group_that_forms_in_time_is_accepted() -> None:
    assert identity(Admin([None, None, None], [iam(""), iam(""), iam("")], [iam(), iam(), iam()])) == "X"


def test_a_group_without_servers_is_refused() -> None:
    failure = identity(Admin([]), "")
    assert failure.check(CommandRefused)
    assert "group 100 has no servers" in failure.getErrorMessage()


def test_servers_of_another_cluster_are_refused_at_once() -> None:
    """Another cluster may have a group with the same gid."""
    admin = Admin([Iam(100, 1, "X", "theirs"), None, None])
    clock, ended = Clock(), []
    ensureDeferred(verify_group(admin, clock, 100, ["a", "b", "c"], 2.0, "ours")).addBoth(ended.append)
    assert "a belongs to cluster theirs, these controllers to ours" in ended[0].getErrorMessage()


def moved(server: Iam | None, *newer_servers_lost: bool) -> Any:
    ended: list[Any] = []
    checking = verify_endpoints(Admin([server]), 100, ["a"], Owner("ours", "X"), *newer_servers_lost)
    ensureDeferred(checking).addBoth(ended.append)
    return ended[0] if isinstance(ended[0], list) else ended[0].getErrorMessage()


def test_the_new_endpoints_of_a_group_are_checked() -> None:
    assert moved(None) == ["a"]
    assert moved(Iam(100, 1, "X", "ours")) == moved(Iam(100, 1, "", "")) == moved(Iam(100, 1, "X")) == []
    assert "a belongs to cluster theirs" in moved(Iam(100, 1, "X", "theirs"))
    other = Iam(100, 1, "Y", "ours")
    assert "a is a server of another group 100" in moved(other) and "add --newer-servers-lost" in moved(other)
    assert "add --newer-servers-lost" not in moved(other, True)


@pytest.mark.parametrize(
    ("answers", "present", "missing"),
    [
        ([[iam(), iam()]], "", []),
        ([[None, None], [iam(), None], [iam(), iam()]], "", []),
        ([[iam(""), iam()], [iam(), iam()]], "", []),
        ([[iam(""), iam("")]], "", []),
        ([[iam(), None]], "b", []),
        ([[iam(), None]], "a", ["b"]),
        ([[None, None]], "b", ["a"]),
        ([[None, None]], "ab", ["a", "b"]),
    ],
    ids=[
        "all answer",
        "they are starting",
        "one loads its data",
        "they wait for another",
        "a present one is down",
        "a wrong address",
        "none and wrong",
        "none",
    ],
)
def test_new_addresses_should_answer(answers: list[list[Iam | None]], present: str, missing: list[str]) -> None:
    """A wrong address would hide the group from its clients, but a server of the group may be down."""
    clock, ended = Clock(), []
    ensureDeferred(wait_for_servers(Admin(*answers), clock, 100, ["a", "b"], present, 2.0)).addBoth(ended.append)
    clock.pump([RETRY_SECONDS] * round(1 + 2 / RETRY_SECONDS))
    assert ended == [missing]


@pytest.mark.parametrize(
    ("server", "mistaken"),
    [
        (Iam(100, 1, "X", "theirs"), True),
        (Iam(100, 1, "X", "ours"), False),
        (Iam(100, 1, "X", ""), False),
        (Iam(100, 1, "Y", "theirs"), False),
        (None, False),
    ],
)
def test_a_gid_was_joined_by_mistake_if_its_group_names_another_cluster(server: Iam | None, mistaken: bool) -> None:
    """Another server may listen at the old endpoint of the group."""
    ended: list[Any] = []
    ensureDeferred(is_foreign_group(Admin([server]), Owner("ours", "X", ("a",)))).addBoth(ended.append)
    assert ended == [mistaken]


@pytest.mark.parametrize(("running", "refused"), [("", False), ("b", False), ("bc", True)])
def test_a_recovered_group_cannot_replace_one_that_has_its_majority(running: str, refused: bool) -> None:
    """It lacks what the others have written since, and they would stop."""

    class Cluster:
        def owner(self, gid: int, *, claimed_by: Sequence[str] = (), timeout: float) -> Deferred[Owner]:
            return succeed(Owner("ours", "X", ("a", "b", "c")))

        def probe(self, endpoints: Sequence[str], *, timeout: float) -> Deferred[dict[str, Iam | None]]:
            recovered = Iam(100, 1, "Z", "ours", former_identities=("X",), former_epochs=(0,))
            servers = {"a": recovered, **{endpoint: Iam(100, 2, "X", "ours") for endpoint in running}}
            return succeed({endpoint: servers.get(endpoint) for endpoint in endpoints})

    ended: list[Any] = []
    ensureDeferred(verify_readdress(Cluster(), Clock(), 100, ["a"], 2.0, False)).addBoth(ended.append)
    if refused:
        assert ended[0].check(CommandRefused) and "b, c still run" in ended[0].getErrorMessage()
    else:
        assert ended[0].claims == [{"disclaimed": "X", "claimant": "Z", "known_epoch": 0, "known_index": None}]


@pytest.mark.parametrize(("identities", "refused"), [([""], True), (["", "X"], True), (["", "X", "X"], False)])
def test_servers_that_are_still_loading_cannot_be_readdressed(identities: list[str], refused: bool) -> None:
    """One that was recovered would get no claim. A server with a lost disk beside a majority is no obstacle."""

    class Loading(Admin):
        def owner(self, gid: int, *, timeout: float) -> Deferred[Owner]:
            return succeed(Owner("ours", "X"))

    ended: list[Any] = []
    admin, endpoints = Loading([iam(identity) for identity in identities]), ["a", "b", "c"][: len(identities)]
    ensureDeferred(verify_readdress(admin, Clock(), 100, endpoints, 0.0, False)).addBoth(ended.append)
    if refused:
        assert ended[0].check(CommandRefused) and "at a do not know their group yet" in ended[0].getErrorMessage()
    else:
        assert ended[0].claims == [{}]


class RecoveredTwice:
    """The gid belongs to Y, which is down. Both Y and Z were recovered from X, and Z answers at a."""

    def owner(self, gid: int, *, claimed_by: Sequence[str] = (), timeout: float) -> Deferred[Owner]:
        return succeed(Owner("ours", "Y", ("b",)))

    def probe(self, endpoints: Sequence[str], *, timeout: float) -> Deferred[dict[str, Iam | None]]:
        recovered = Iam(100, 1, "Z", "ours", former_identities=("X",), former_epochs=(0,))
        return succeed({endpoint: recovered if endpoint == "a" else None for endpoint in endpoints})


@pytest.mark.parametrize(
    ("endpoints", "newer_servers_lost", "refused"),
    [("a", True, ""), ("a", False, "add --newer-servers-lost"), ("ab", True, "no answer from b")],
)
def test_a_group_can_be_recovered_from_another_directory_later(
    endpoints: str, newer_servers_lost: bool, refused: str
) -> None:
    ended: list[Any] = []
    checking = verify_readdress(RecoveredTwice(), Clock(), 100, list(endpoints), 0.0, newer_servers_lost)
    ensureDeferred(checking).addBoth(ended.append)
    if refused:
        assert refused in ended[0].getErrorMessage()
    else:
        assert [claim["disclaimed"] for claim in ended[0].claims] == ["Y", "X"]


@pytest.mark.parametrize(
    ("answers", "waiting"),
    [
        ([[Iam(100, 1, "X", "ours"), None]], []),
        ([[iam(), iam()], [iam(), Iam(100, 1, "X", "ours")]], []),
        ([[iam(), None]], [100]),
        ([[None, None]], [100]),
    ],
)
def test_a_group_without_a_configuration_reaches_no_controller(answers: list[list[Iam | None]], waiting: Any) -> None:
    """A server knows its cluster from the first configuration on."""
    clock, ended = Clock(), []
    ensureDeferred(find_unconfigured(Admin(*answers), clock, {100: ["a", "b"]})).addBoth(ended.append)
    clock.pump([RETRY_SECONDS] * round(1 + CONFIGURED_SECONDS / RETRY_SECONDS))
    assert ended == [waiting]


@pytest.mark.parametrize(
    ("given", "joins"),
    [("ab", "abc"), ("a", "abc"), ("abc", "abc"), ("pqr", "pqr"), ("ad", "adbc"), ("a", "abcd")],
    ids=["one forgotten", "only one", "all", "proxies", "one that is off", "a forgotten one that still starts"],
)
def test_servers_that_were_forgotten_join_too(given: str, joins: str) -> None:
    """Without their addresses, clients could not find them as leaders."""
    voters = ((1, "a"), (2, "b"), (3, "c"), (4, "d"))[: 3 + ("d" in joins)]
    nodes = {"a": 1, "b": 2, "c": 3, "p": 1, "q": 2, "r": 3}

    class Servers:
        def probe(self, endpoints: Sequence[str], *, timeout: float) -> Deferred[dict[str, Iam | None]]:
            known = {at: Iam(100, nodes[at], "X", voters=voters) for at in endpoints if at in nodes}
            return succeed({at: known.get(at) for at in endpoints})

    completing: Any = complete_endpoints(Servers(), given, "X")
    ended: list[Any] = []
    ensureDeferred(completing).addBoth(ended.append)
    assert "".join(ended[0]) == joins
