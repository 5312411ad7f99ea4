"""Servers with authentication: tokens and certificates, and the rights of users."""

import json
from base64 import urlsafe_b64encode
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from tests.listeners.etcd.etcd_server import CLUSTER, Connection, EtcdTestServer, b64
from tests.listeners.etcd.grpc_client import GrpcClient
from tests.support.fake_access import fake_access
from twisted_kv.listeners.access import etcd_tokens
from twisted_kv.listeners.access.etcd_tokens import TOKEN_SECONDS, EtcdTokens
from twisted_kv.listeners.access.login_throttle import LOGINS_AT_ONCE, LOGINS_PER_SECOND, REFUSED_SECONDS, LoginThrottle
from twisted_kv.state_machine.commands import AdoptUsers
from twisted_kv.state_machine.users import OutdatedUsers, User, Users
from twisted_kv.transport import scram
from twisted_kv.transport.rate_limit import TokenBuckets

VERIFIER = scram.make_verifier("right", b"0123456789abcdef", 2)
ANN = User("ann", reads=("{etcd:default}job/",), writes=("{etcd:default}job/",), verifier=VERIFIER)
PUT = {"key": b64("job/1"), "value": b64("x")}


@pytest.fixture
def closed() -> Iterator[EtcdTestServer]:
    made = EtcdTestServer(ANN, is_closed=True)
    yield made
    made.close()


def log_in(server: EtcdTestServer, name: str = "ann", password: str = "right") -> tuple[int, Any]:
    connection = Connection(server)
    connection.send("/v3/auth/authenticate", b'{"name":"%b","password":"%b"}' % (name.encode(), password.encode()))
    server.run(REFUSED_SECONDS * 2)
    head, _, body = connection.take().partition(b"\r\n\r\n")
    connection.close()
    return int(head.split()[1]), json.loads(body)


def test_a_user_acts_with_a_token(closed: EtcdTestServer) -> None:
    status, answer = log_in(closed)
    assert status == 200 and answer["header"] == closed.post("/v3/auth/status", {})[1]["header"]
    assert closed.post("/v3/auth/status", {})[1]["enabled"]
    token = f"Authorization: {answer['token']}"
    assert closed.post("/v3/kv/put", PUT, token)[0] == 200
    for path, body in (
        ("kv/put", {"key": b64("other")}),
        ("kv/range", {"key": "AA==", "range_end": "AA=="}),
        ("kv/txn", {"success": [{"request_put": PUT}, {"request_range": {"key": b64("other")}}]}),
    ):
        status, answer = closed.post(f"/v3/{path}", body, token)
        assert (status, answer["message"]) == (403, "etcdserver: permission denied"), path


def test_a_user_with_rights_to_some_keys_has_leases_and_locks(closed: EtcdTestServer) -> None:
    """As Patroni needs them, with the rights that docs/other-clients/etcd.md recommends."""
    token = f"Authorization: {log_in(closed)[1]['token']}"

    def ask(path: str, **fields: Any) -> Any:
        status, answer = closed.post(f"/v3/{path}", fields, token)
        assert status == 200, (path, answer)
        return answer

    lease = ask("lease/grant", TTL=30)["ID"]
    ask("kv/put", key=b64("job/1"), lease=lease)
    assert ask("lease/keepalive", ID=lease)["result"]["TTL"] == "30"
    assert ask("lease/timetolive", ID=lease, keys=True)["keys"] == [b64("job/1")]
    ask("lock/lock", name=b64("job/lock"), lease=lease)
    ask("lease/revoke", ID=lease)


def test_only_a_number_in_use_is_a_lease_that_exists(closed: EtcdTestServer) -> None:
    bob, eve = (
        User(name, reads=("",), writes=rights, verifier=VERIFIER) for name, rights in (("bob", ("",)), ("eve", ()))
    )
    closed.users = Users(2, (ANN, bob, eve))
    closed.group.change(AdoptUsers(CLUSTER, closed.users))
    for name, expected in (("ann", 200), ("ann", 400), ("bob", 400), ("eve", 403)):
        token = f"Authorization: {log_in(closed, name)[1]['token']}"
        status, answer = closed.post("/v3/lease/grant", {"TTL": 30, "ID": 7}, token)
        assert status == expected
        assert status != 400 or answer["message"] == "etcdserver: lease already exists"


def test_a_watch_of_keys_that_the_user_may_not_read_is_refused_in_its_first_message(closed: EtcdTestServer) -> None:
    """As by etcd, whose clients expect the status 200."""
    connection = Connection(closed)
    token = f"Authorization: {log_in(closed)[1]['token']}"
    connection.send("/v3/watch", b'{"create_request":{"key":"AA==","range_end":"AA=="}}', token)
    message, end = connection.chunks()
    result = json.loads(message)["result"]
    assert int(result.pop("header")["revision"]) > 0 and end == b""
    assert result == {
        "watch_id": "-1",
        "created": True,
        "canceled": True,
        "cancel_reason": "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
    }


def test_without_a_valid_token_nothing_is_answered(closed: EtcdTestServer) -> None:
    assert closed.post("/v3/kv/put", PUT)[1]["message"] == "etcdserver: user name is empty"
    status, answer = closed.post("/v3/kv/put", PUT, "Authorization: invented")
    assert (status, answer["code"], answer["message"]) == (401, 16, "etcdserver: invalid auth token")
    assert closed.post("/v3/cluster/member/list", {})[0] == 200, "clients ask for the members first"


@pytest.mark.parametrize(
    ("name", "secret", "text"),
    [
        ("ann", "wrong", "authentication failed, invalid user ID or password"),
        ("", "", "user name is empty"),
    ],
)
def test_failed_logins(closed: EtcdTestServer, name: str, secret: str, text: str) -> None:
    status, answer = log_in(closed, name, secret)
    assert (status, answer["code"], answer["message"]) == (400, 3, f"etcdserver: {text}")


def test_a_failed_login_is_not_final_while_users_may_be_missing(closed: EtcdTestServer) -> None:
    """Patroni ends if its secret is wrong, and tries again if there is no leader."""
    token = f"Authorization: {log_in(closed)[1]['token']}"
    closed.users = OutdatedUsers()
    for status, answer in (log_in(closed), closed.post("/v3/kv/put", PUT, token)):
        assert (status, answer["code"], answer["message"]) == (503, 14, "etcdserver: no leader")


def test_a_token_is_valid_at_every_server(closed: EtcdTestServer) -> None:
    """Clients send it to each of them in turn."""
    token, other = log_in(closed)[1]["token"], EtcdTestServer(ANN, is_closed=True)
    for kind in ("", "Bearer "):
        assert other.post("/v3/kv/put", PUT, f"Authorization: {kind}{token}")[0] == 200
    other.close()


def test_a_token_cannot_be_changed(closed: EtcdTestServer) -> None:
    closed.users = Users(2, (ANN, msgspec.structs.replace(ANN, name="bob")))
    token = log_in(closed)[1]["token"]
    issued, name, proof = token.split(".")
    for changed in (f"{int(issued) + 1}.{name}.{proof}", f"{issued}.bob.{proof}", f"{issued}.{name}.{proof[1:]}", "x"):
        assert closed.post("/v3/kv/put", PUT, f"Authorization: {changed}")[0] == 401


def test_a_token_ends_without_use(closed: EtcdTestServer) -> None:
    token = f"Authorization: {log_in(closed)[1]['token']}"
    for seconds, status in (*[(TOKEN_SECONDS - 10, 200)] * 3, (TOKEN_SECONDS + 1, 401)):
        closed.clock.advance(seconds)
        assert closed.post("/v3/kv/put", PUT, token)[0] == status


def test_the_requests_in_a_stream_wait_at_the_limit_of_their_user(closed: EtcdTestServer) -> None:
    client = GrpcClient(closed, token=log_in(closed)[1]["token"])
    closed.http.access._request_limits = TokenBuckets(closed.clock, 2, 0.1)
    call = client.begin("LeaseKeepAlive")
    assert [len(call.send({"ID": 7}).take()) for _ in range(2)] == [1, 0]
    closed.run(10)
    assert len(call.take()) == 1 and call.status is None


def test_the_number_of_remembered_tokens_is_limited() -> None:
    clock = Clock()
    tokens = EtcdTokens(fake_access(clock, lambda: Users(1, (ANN,))), clock.seconds, tokens_max=2)
    made: list[str] = []
    for _ in range(3):
        clock.advance(1)
        ensureDeferred(tokens.log_in("here", "ann", "right")).addCallback(made.append)
        assert tokens.find(made[-1], StringTransport()).caller == "user:ann"
    assert [token for token in made if tokens._last_uses.get("ann", token)] == made[1:]


def test_the_logins_of_one_user_do_not_expire_the_token_of_another() -> None:
    clock, users = Clock(), Users(1, (ANN, msgspec.structs.replace(ANN, name="bob")))
    tokens, made = EtcdTokens(fake_access(clock, lambda: users), clock.seconds, tokens_max=3), []
    ensureDeferred(tokens.log_in("here", "bob", "right")).addCallback(made.append)
    clock.advance(etcd_tokens.TOKEN_SECONDS - 1)
    tokens.find(made[0], StringTransport())
    for _ in range(5):
        clock.advance(1)
        ensureDeferred(tokens.log_in("here", "ann", "right")).addCallback(made.append)
        tokens.find(made[-1], StringTransport())
    assert tokens.find(made[0], StringTransport()).caller == "user:bob"


def token_of(secret: str, issued: float) -> str:
    text, hashed = f"{issued:.0f}.ann", scram.hash_secret(secret, VERIFIER.salt, VERIFIER.cost)
    return f"{text}.{urlsafe_b64encode(scram.client_proof(hashed, text.encode())).decode()}"


def status_with(server: EtcdTestServer, token: str) -> int:
    return server.post("/v3/kv/put", PUT, f"Authorization: {token}")[0]


def test_wrong_tokens_are_limited_like_failed_logins(closed: EtcdTestServer) -> None:
    """The salt is public, so each token can be a guess of the password, even one that is already in use."""
    closed.http.access.throttle = LoginThrottle(clock := Clock())
    token = log_in(closed)[1]["token"]
    assert status_with(closed, token) == 200
    assert {status_with(closed, token_of(f"wrong {number}", 0)) for number in range(LOGINS_AT_ONCE)} == {401}
    for _ in range(2):
        assert status_with(closed, token_of("wrong", 0)) == status_with(closed, token) == 429
    clock.advance(1 / LOGINS_PER_SECOND)
    assert status_with(closed, token) == 200


def test_expired_and_repeated_tokens_and_failed_logins_do_not_block_a_token(closed: EtcdTestServer) -> None:
    closed.http.access.throttle = LoginThrottle(Clock())
    closed.clock.advance(2 * TOKEN_SECONDS)
    token = log_in(closed)[1]["token"]
    for number in range(2 * LOGINS_AT_ONCE):
        assert status_with(closed, token) == 200
        assert status_with(closed, token_of("right", number)) == status_with(closed, token_of("former", 0)) == 401
    for _ in range(LOGINS_AT_ONCE):
        closed.http.access.throttle.begin(StringTransport().getPeer().host, "ann")
    assert log_in(closed)[0] == 429
    assert status_with(closed, token) == 200


def test_wrong_tokens_do_not_block_an_authenticated_connection(closed: EtcdTestServer) -> None:
    client = GrpcClient(closed, token=log_in(closed)[1]["token"])
    assert len(client.begin("LeaseKeepAlive").send({"ID": 7}).take()) == 1
    assert [status_with(closed, token_of(f"wrong {number}", 0)) for number in range(2 * LOGINS_AT_ONCE)][-1] == 429
    assert len(client.begin("LeaseKeepAlive").send({"ID": 7}).take()) == 1
