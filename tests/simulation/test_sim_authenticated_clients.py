"""Authenticated clients: a server replaces the claimed caller, and the permission checker gets every call."""

import pytest
from twisted.internet.defer import fail, succeed

from twisted_kv.errors import NotAuthorized, Unavailable
from twisted_kv.simulation.cluster.authenticated_clients import (
    ANONYMOUS,
    FALSE_ADMIN,
    AuthenticatedNetwork,
    authenticated_admin,
    authenticated_user,
    forwarded_user,
)
from twisted_kv.simulation.workloads.users import CheckedClerk
from twisted_kv.state_machine.commands import OPENS, READS, SCANS, WRITES, Open, Operation, Read, Scan, Write
from twisted_kv.state_machine.controller_commands import ADMIN_COMMANDS, AdminCommand, RemoveUser, SetUser
from twisted_kv.state_machine.users import PEPPER_BYTES, User
from twisted_kv.transport.protocol import (
    CTL_CHANGE,
    CTL_QUERY,
    KV_OPEN,
    KV_READ,
    KV_SCAN,
    KV_WRITE,
    RELAY,
    RELAYS,
    Relay,
)

OPERATION = Operation("p", "a", "v", 7, 3, 1)
REQUESTS = [
    (KV_WRITE, WRITES, Write((OPERATION,), FALSE_ADMIN)),
    (KV_READ, READS, Read(("a",), FALSE_ADMIN)),
    (KV_OPEN, OPENS, Open((0,), bytes(16), FALSE_ADMIN)),
    (KV_SCAN, SCANS, Scan(0, None, 10, FALSE_ADMIN)),
    (CTL_CHANGE, ADMIN_COMMANDS, AdminCommand(5, 6, 1, RemoveUser("x"), FALSE_ADMIN)),
]


class Recorder:
    """Stands in for the permission checker, a network and a Clerk, and records what each of them gets."""

    send = close = watch = None

    def __init__(self, *results):
        self.writes_of, self.changes_of, self.bodies, self.told_of = [], [], [], []
        self.results = list(results)

    def on_write_sent(self, caller, shards, operations):
        self.writes_of.append((caller, shards, *operations))

    def on_change_sent(self, *change):
        self.changes_of.append(change)

    def oldest_version(self):
        return 4

    def on_result(self, *what):
        self.told_of.append(what)

    def call(self, endpoint, verb, body, timeout, *limit):
        self.bodies.append(body)
        return succeed(b"")

    def get(self, key, default="", *, timeout):
        return self.results.pop(0)

    put = append = put_hash = get

    def delete(self, key, *, timeout):
        return self.results.pop(0)


@pytest.mark.parametrize(("verb", "codec", "message"), REQUESTS)
def test_the_authenticated_caller_replaces_the_claimed_one(verb, codec, message):
    """As in listeners/access/roles.py."""
    recorder = Recorder()
    AuthenticatedNetwork(recorder, authenticated_user("bob"), recorder, 10).call(
        "sim:1", verb, codec.encode(message), 1.0
    )
    (body,) = recorder.bodies
    assert codec.decode(body).caller == "user:bob"
    assert recorder.writes_of == ([("user:bob", 10, OPERATION)] if verb == KV_WRITE else [])
    assert recorder.changes_of == ([("user:bob", 5, 6)] if verb == CTL_CHANGE else [])


@pytest.mark.parametrize(("verb", "codec", "message"), REQUESTS)
def test_a_server_may_name_the_caller(verb, codec, message):
    recorder, body = Recorder(), codec.encode(message)
    AuthenticatedNetwork(recorder, forwarded_user("bob"), recorder, 10).call("sim:1", verb, body, 1.0)
    assert recorder.bodies == [body]
    assert len(recorder.writes_of) + len(recorder.changes_of) == (verb in (KV_WRITE, CTL_CHANGE))


@pytest.mark.parametrize(("verb", "codec", "message"), REQUESTS)
def test_the_caller_is_also_replaced_in_a_request_that_is_passed_on(verb, codec, message):
    recorder, body = Recorder(), RELAYS.encode(Relay(verb, codec.encode(message), 1.0))
    AuthenticatedNetwork(recorder, authenticated_user("bob"), recorder, 10).call("sim:1", RELAY, body, 1.0)
    assert codec.decode(RELAYS.decode(recorder.bodies[0]).body).caller == "user:bob"


def test_a_server_adds_the_pepper_of_a_table_of_users():
    """The pepper is used to make up salts for unknown users."""
    recorder, change = Recorder(), AdminCommand(5, 6, 1, SetUser(User("x")), FALSE_ADMIN)
    AuthenticatedNetwork(recorder, authenticated_user("bob"), recorder, 10).call(
        "sim:1", CTL_CHANGE, ADMIN_COMMANDS.encode(change), 1.0
    )
    sent = ADMIN_COMMANDS.decode(recorder.bodies[0])
    assert sent.caller == "user:bob" and len(sent.pepper) == PEPPER_BYTES
    assert recorder.changes_of == [("user:bob", 5, 6)]


def test_requests_without_a_caller_are_not_changed():
    recorder = Recorder()
    AuthenticatedNetwork(recorder, authenticated_user("bob"), recorder, 10).call("sim:1", CTL_QUERY, b"x", 1.0)
    assert recorder.bodies == [b"x"]


def test_identities_of_clients():
    assert ANONYMOUS == ("", "")
    assert authenticated_admin("al") == ("admin:al", "admin:al")
    assert authenticated_user("bob").claimed_caller.startswith("admin:")


def test_results_of_calls_are_reported():
    results = [succeed("x"), succeed(None), succeed(True), fail(NotAuthorized("no")), fail(Unavailable("later"))]
    recorder = Recorder(*results)
    clerk = CheckedClerk(recorder, "user:bob", recorder)
    clerk.get("a", timeout=1.0)
    clerk.put("a", "v", timeout=1.0)
    clerk.delete("a", timeout=1.0)
    errors = []
    clerk.put_hash("a", "v", timeout=1.0).addErrback(errors.append)
    clerk.append("a", "v", timeout=1.0).addErrback(errors.append)
    assert [type(error.value) for error in errors] == [NotAuthorized, Unavailable]
    assert recorder.told_of == [
        (4, "user:bob", verb, "a", done) for verb, done in (("r", True), ("p", True), ("d", True), ("h", False))
    ]
