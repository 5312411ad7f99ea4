"""The table of calls and roles, and the checks of callers and senders."""

import itertools
from typing import Any

import msgspec
import pytest
from twisted.internet.defer import Deferred, succeed

from twisted_kv.errors import BadRequest, NotAuthorized, Unavailable
from twisted_kv.listeners.access.roles import ALLOWED_ROLES, CallerRole, RolePermissions, caller_of, role_of
from twisted_kv.listeners.script_api import controller_functions, group_functions
from twisted_kv.replica.handlers.controller_handlers import FORWARDED
from twisted_kv.state_machine.commands import (
    CLOSE_SESSIONS,
    READS,
    SCANS,
    WATCHES,
    WRITES,
    CloseSessions,
    Operation,
    Read,
    ReadChanges,
    ReadSteps,
    Scan,
    Write,
)
from twisted_kv.state_machine.controller_commands import (
    ADMIN_COMMANDS,
    CLAIMS,
    CONFIGURATION_QUERIES,
    END_EPOCHS,
    AdminCommand,
    Claim,
    EndEpoch,
    Leave,
    QueryConfiguration,
    RemoveUser,
    SetUser,
)
from twisted_kv.state_machine.members import Members, Membership
from twisted_kv.state_machine.move_commands import DROPS, PULLS, Drop, PullRows
from twisted_kv.state_machine.operations import OPERATION_NAMES
from twisted_kv.state_machine.rows import BEGINNING
from twisted_kv.state_machine.users import OutdatedUsers, User, Users
from twisted_kv.transport import peer_messages, protocol
from twisted_kv.transport.tls import Identity

VERBS = {
    value
    for name, value in vars(protocol).items()
    if isinstance(value, str) and name.isupper() and value == name.lower()
}
PLAIN = {*group_functions(None), *controller_functions(None), "status", "loads", "activity"}  # type: ignore[arg-type]
PLAIN |= {"old_passwords", "has_password", "time", "report_backups"}
TABLE = Users(2, (User("bob", reads=("a/",)), User("root", admin=True)))
OPERATION = Operation("p", "k", "v", 1, 1, 1)


class RecordedCalls:
    """Handlers that record each call, and functions for scripts that return their caller."""

    def __init__(self) -> None:
        self.received: list[tuple[str, bytes]] = []
        self.handlers = {verb: self.handler(verb) for verb in ALLOWED_ROLES}
        self.users = TABLE

    def handler(self, verb: str) -> Any:
        def handler(body: bytes) -> Deferred[bytes]:
            self.received.append((verb, body))
            return succeed(b"done")

        return handler

    def plain(self, caller: str) -> dict[str, Any]:
        return {name: lambda name=name: (name, caller) for name in PLAIN}

    def permissions(self, role: CallerRole, name: str = "x", identity: Identity | None = None) -> RolePermissions:
        return RolePermissions(role, identity, name, self.handlers, self.plain, lambda: self.users)


def test_every_verb_has_allowed_roles() -> None:
    """A new verb cannot be called before its roles are listed."""
    forwarded = {FORWARDED + verb for verb in VERBS if verb.startswith("ctl_")}
    assert ALLOWED_ROLES.keys() == VERBS | forwarded | PLAIN


@pytest.mark.parametrize("name", [name for name, roles in ALLOWED_ROLES.items() if roles == {CallerRole.ADMIN}])
def test_only_a_nodes_own_certificate_may_back_it_up_and_gains_nothing_else(name: str) -> None:
    def may(role: CallerRole, kind: str, owner: str) -> bool:
        try:
            RecordedCalls().permissions(role, owner, Identity("l", kind, owner)).check_role(name)
        except NotAuthorized:
            return False
        return True

    assert may(CallerRole.PEER, "node", "1") == (name in ("adm_pause", "adm_cut", "adm_rows", "adm_journal"))
    assert not (may(CallerRole.PEER, "group", "1/1") or may(CallerRole.PEER, "controller", "1"))
    assert not (may(CallerRole.PEER, "node", "2") or may(CallerRole.HOST, "node", "1"))


WRITING = " ".join(OPERATION_NAMES.values())
EXPECTED = {
    CallerRole.USER: "kv_write kv_read kv_wait kv_open kv_close kv_scan kv_watch kv_controllers"
    f" ctl_query get entry transact items watch query time {WRITING}",
    CallerRole.ADMIN: "kv_write kv_read kv_wait kv_open kv_close kv_scan kv_watch kv_controllers"
    " ctl_query ctl_enroll ctl_change ctl_users ctl_audit"
    " adm_pause adm_cut adm_rows adm_revisions adm_digests adm_events adm_members adm_hosts adm_load who"
    " adm_journal report_backups get entry transact"
    f" query time items watch join leave move readdress old_passwords has_password status loads activity {WRITING}",
    CallerRole.GROUP: "kv_write kv_read kv_wait kv_open kv_close kv_scan kv_watch kv_controllers"
    " ctl_query ctl_next ctl_claim ctl_end_epoch shard_pull shard_drop shard_lock shard_finish shard_ask shard_usage"
    " who who_waits time status loads activity",
    CallerRole.CONTROLLER: "ctl_query ctl_enroll ctl_change adm_members adm_load who time status loads",
    CallerRole.HOST: "kv_write kv_read kv_wait kv_open kv_close kv_scan kv_watch kv_controllers host_report host_enroll"
    " ctl_query ctl_enroll ctl_change ctl_users ctl_audit adm_members adm_hosts adm_load who status loads activity"
    " time",
}


@pytest.mark.parametrize(("role", "name"), [*itertools.product(EXPECTED, sorted(ALLOWED_ROLES))])
def test_which_role_may_call_what(role: CallerRole, name: str) -> None:
    """Clients cannot take part in consensus or migrations."""
    permissions = RecordedCalls().permissions(role, identity=Identity("l", "group", "2/1"))
    find = permissions.plain_function if name in PLAIN else permissions.handler
    if name in (*EXPECTED[role].split(), "find_leader", "relay"):
        assert find(name) is not None
    else:
        with pytest.raises(NotAuthorized, match="is not for"):
            find(name)


@pytest.mark.parametrize("name", sorted(ALLOWED_ROLES.keys() - PLAIN))
def test_members_of_a_group_may_make_all_calls_between_servers(name: str) -> None:
    allowed = CallerRole.PEER in ALLOWED_ROLES[name]
    for_administrators = name in ("ctl_users", "ctl_audit") or (
        name.startswith("adm_") and name not in ("adm_members", "adm_load")
    )
    assert allowed == (not for_administrators and not name.startswith("host_"))


def test_unknown_calls_are_not_found() -> None:
    permissions = RecordedCalls().permissions(CallerRole.ADMIN)
    assert permissions.handler("unknown") is None and permissions.plain_function("unknown") is None


def test_a_user_has_the_rights_of_administrators_while_being_one() -> None:
    calls = RecordedCalls()
    permissions = calls.permissions(CallerRole.USER, "root")
    assert permissions.handler("ctl_change") is not None and permissions.plain_function("join") is not None
    calls.users = Users(3, ())
    with pytest.raises(NotAuthorized):
        permissions.handler("ctl_change")
    with pytest.raises(NotAuthorized):
        permissions.handler("peer_step")
    calls.users = OutdatedUsers()
    with pytest.raises(Unavailable):  # he may be one, which this server does not know yet
        permissions.handler("ctl_change")
    with pytest.raises(NotAuthorized):
        permissions.handler("peer_step")


# ── callers ────────────────────────────────────────────────────────────────────────────────────────

COMMANDS = [
    (protocol.KV_WRITE, WRITES, Write((OPERATION,), "admin:mallory")),
    (protocol.KV_WRITE, WRITES, Write((OPERATION,), "")),
    (protocol.KV_READ, READS, Read(("k",), "user:alice")),
    (protocol.KV_SCAN, SCANS, Scan(0, None, 10, "")),
    (protocol.KV_SCAN, SCANS, ReadSteps("k", b"", "")),
    (protocol.KV_WATCH, WATCHES, ReadChanges((), "", None, "user:root")),
    (protocol.KV_CLOSE, CLOSE_SESSIONS, CloseSessions(((1, 1),), "")),
    (protocol.CTL_CHANGE, ADMIN_COMMANDS, AdminCommand(1, 1, 1, Leave((1,)), "admin:other")),
]


@pytest.mark.parametrize(("verb", "codec", "command"), COMMANDS)
def test_the_caller_in_a_command_is_that_of_the_connection(verb: str, codec: Any, command: Any) -> None:
    """The server replaces the caller in a command."""
    for role, name, caller in ((CallerRole.USER, "root", "user:root"), (CallerRole.ADMIN, "alice", "admin:alice")):
        calls = RecordedCalls()
        calls.permissions(role, name).handler(verb)(codec.encode(command))
        ((_, body),) = calls.received
        assert codec.decode(body) == msgspec.structs.replace(command, caller=caller)


def test_the_server_adds_a_random_pepper_to_new_users() -> None:
    calls = RecordedCalls()
    permissions = RolePermissions(
        CallerRole.ADMIN, None, "alice", calls.handlers, calls.plain, lambda: TABLE, lambda size: b"r" * size
    )
    for change, pepper in ((SetUser(User("bob")), b"r" * 32), (RemoveUser("bob"), b""), (Leave((1,)), b"")):
        permissions.handler(protocol.CTL_CHANGE)(ADMIN_COMMANDS.encode(AdminCommand(1, 1, 1, change, pepper=b"m" * 32)))  # type: ignore[misc]
        assert ADMIN_COMMANDS.decode(calls.received[-1][1]).pepper == pepper
    fresh = {calls.permissions(CallerRole.ADMIN, "alice")._random_bytes(32) for _ in range(3)}
    assert len(fresh) == 3


@pytest.mark.parametrize(("verb", "codec", "command"), COMMANDS[:6])
def test_servers_forward_the_caller_of_a_command(verb: str, codec: Any, command: Any) -> None:
    calls = RecordedCalls()
    calls.permissions(CallerRole.GROUP, "2/1", Identity("l", "group", "2/1")).handler(verb)(codec.encode(command))
    assert calls.received == [(verb, codec.encode(command))]


def test_malformed_requests_are_answered_by_the_handler() -> None:
    calls = RecordedCalls()
    calls.permissions(CallerRole.USER, "bob").handler(protocol.KV_WRITE)(b"nonsense")
    assert calls.received == [(protocol.KV_WRITE, b"nonsense")]


def test_plain_calls_have_the_caller_of_the_client() -> None:
    assert RecordedCalls().permissions(CallerRole.USER, "bob").plain_function("put")() == ("put", "user:bob")
    assert RecordedCalls().permissions(CallerRole.ADMIN, "alice").plain_function("put")() == ("put", "admin:alice")
    assert [caller_of(role, "x") for role in (CallerRole.PEER, CallerRole.GROUP, CallerRole.CONTROLLER)] == [None] * 3


# ── senders ────────────────────────────────────────────────────────────────────────────────────────


def hello(gid: int, node: int) -> bytes:
    return peer_messages.HELLO.encode(
        peer_messages.Hello("group" if gid else "controller", gid, node, "i", "raft", "member")
    )


def step(gid: int, node: int) -> bytes:
    return peer_messages.STEP.encode(peer_messages.PeerStep(gid, node, 0, "i", 1, b"x"))


MESSAGES = [
    (protocol.PEER_HELLO, hello, True),
    (protocol.PEER_STEP, step, True),
    (
        protocol.PEER_VERDICT,
        lambda gid, node: peer_messages.MAJORITY_HASHES.encode(peer_messages.MajorityHashes(gid, node, 9, (1, 2), ())),
        True,
    ),
    (protocol.SHARD_PULL, lambda gid, node: PULLS.encode(PullRows(0, 1, BEGINNING, 9, True, 300, gid)), False),
    (protocol.SHARD_DROP, lambda gid, node: DROPS.encode(Drop(0, 1, 300, gid)), False),
    (protocol.WHO_WAITS, lambda gid, node: protocol.WAITS.encode(protocol.Waits(gid, node, "e")), True),
    (protocol.CTL_CLAIM, lambda gid, node: CLAIMS.encode(Claim(gid, 1, "id")), False),
    (protocol.CTL_END_EPOCH, lambda gid, node: END_EPOCHS.encode(EndEpoch(gid, Membership(Members()), (1, 1))), False),
    (protocol.CTL_NEXT, lambda gid, node: CONFIGURATION_QUERIES.encode(QueryConfiguration(1, gid)), False),
]


@pytest.mark.parametrize(("verb", "body", "names_a_node"), MESSAGES)
def test_a_message_names_the_server_that_sent_it(verb: str, body: Any, names_a_node: bool) -> None:
    """Its sender must be the one in the certificate."""
    calls = RecordedCalls()
    handler = calls.permissions(CallerRole.PEER, "100/2", Identity("l", "group", "100/2")).handler(verb)
    handler(body(100, 2))
    assert len(calls.received) == 1
    with pytest.raises(NotAuthorized, match="claims to be"):
        handler(body(200, 2))
    if names_a_node:
        handler(body(100, -2))  # as a copy that does not vote
        with pytest.raises(NotAuthorized, match="claims to be"):
            handler(body(100, 3))
    with pytest.raises(BadRequest):
        handler(b"nonsense")


def test_migration_requests_name_the_group_that_sends_them() -> None:
    """The state machine checks whether the copy is for this group."""
    calls = RecordedCalls()
    permissions = calls.permissions(CallerRole.GROUP, "200/1", Identity("l", "group", "200/1"))
    for verb, codec, command in (
        (protocol.SHARD_PULL, PULLS, PullRows(0, 1, BEGINNING, 9, True)),
        (protocol.SHARD_DROP, DROPS, Drop(0, 1)),
    ):
        with pytest.raises(NotAuthorized, match="group 200/1 claims to be group 0"):
            permissions.handler(verb)(codec.encode(command))
        permissions.handler(verb)(codec.encode(msgspec.structs.replace(command, destination=200)))
    assert len(calls.received) == 2
    node = calls.permissions(CallerRole.GROUP, "1", Identity("l", "node", "1"))
    node.handler(protocol.SHARD_PULL)(PULLS.encode(PullRows(0, 1, BEGINNING, 9, True, 100, 1)))


def test_messages_of_controllers_and_nodes_are_checked_too() -> None:
    calls = RecordedCalls()
    handler = calls.permissions(CallerRole.PEER, "2", Identity("l", "controller", "2")).handler(protocol.PEER_STEP)
    handler(step(0, 2))
    with pytest.raises(NotAuthorized):
        handler(step(0, 3))
    with pytest.raises(NotAuthorized):
        handler(step(2, 2))
    node = RecordedCalls().permissions(CallerRole.PEER, "1", Identity("l", "node", "1"))
    for gid in (0, 1):
        node.handler(protocol.PEER_STEP)(step(gid, 1))
    node.handler(protocol.CTL_NEXT)(CONFIGURATION_QUERIES.encode(QueryConfiguration(1, 1)))
    with pytest.raises(NotAuthorized):
        node.handler(protocol.PEER_STEP)(step(2, 1))


@pytest.mark.parametrize(
    ("identity", "role"),
    [
        (Identity("l", "group", "100/2"), CallerRole.PEER),
        (Identity("l", "group", "100/1"), CallerRole.PEER),
        (Identity("l", "group", "1001/1"), CallerRole.GROUP),
        (Identity("l", "group", "200/1"), CallerRole.GROUP),
        (Identity("l", "controller", "1"), CallerRole.CONTROLLER),
        (Identity("l", "admin", "alice"), CallerRole.ADMIN),
        (Identity("l", "client", "bob"), CallerRole.USER),
        (Identity("l", "node", "1"), None),
        (Identity("l", "root", "x"), None),
        (Identity("m", "group", "100/2"), None),
        (Identity("m", "admin", "alice"), None),
        (Identity("", "admin", "alice"), None),
    ],
)
def test_roles_of_certificates(identity: Identity, role: CallerRole | None) -> None:
    assert role_of(identity, Identity("l", "group", "100/1")) is role
