"""Several watches in one stream of gRPC."""

from typing import Any

import pytest

from tests.listeners.etcd.etcd_server import CLUSTER, EtcdTestServer
from tests.listeners.etcd.grpc_client import Call, GrpcClient
from twisted_kv.state_machine.commands import AdoptUsers, KeepHistory
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport import scram

PROGRESS = {"progress_request": {}}


def create(key: bytes, **fields: Any) -> dict[str, Any]:
    return {"create_request": {"key": key, **fields}}


def cancel(watch_id: int) -> dict[str, Any]:
    return {"cancel_request": {"watch_id": watch_id}}


def changes(stream: Call) -> list[tuple[int, list[int]]]:
    """Return the number of the watch in each new message, and the revisions of its events."""
    answers = stream.take()
    return [(one.get("watch_id", 0), [each["kv"]["mod_revision"] for each in one.get("events", ())]) for one in answers]


def test_watches_are_numbered_and_cancelled(server: EtcdTestServer, client: GrpcClient) -> None:
    stream = client.begin("Watch")
    stream.send(create(b"a"), create(b"b", watch_id=1), create(b"c", range_end=b"a"), {}, create(b"c"))
    assert changes(stream) == [(0, []), (1, []), (-1, []), (2, [])]
    [refused] = stream.send(create(b"d", watch_id=2)).take()
    assert refused["cancel_reason"] == "mvcc: duplicate watch ID provided on the WatchStream"
    assert stream.send(cancel(1), cancel(1), cancel(7)).take() == [{"revision": 1, "watch_id": 1, "canceled": True}]
    stream.send(ends=True)
    for key in "abcd":
        server.put(key)
    assert changes(stream) == [(0, [2]), (2, [4])] and stream.status is None
    client.connection.close()
    assert not server.clerk_of("").watch_requests.is_waiting


def test_a_refused_watch_uses_no_number(client: GrpcClient) -> None:
    stream = client.begin("Watch").send(create(b"a"), create(b"b", watch_id=1), create(b"c", range_end=b"a"))
    assert changes(stream.send(cancel(1), create(b"d")))[-1] == (1, [])


def test_the_number_of_watches_is_limited(client: GrpcClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("twisted_kv.listeners.etcd.watch.WATCHES_MAX", 1)
    stream = client.begin("Watch").send(create(b"a"), create(b"b"), cancel(0), create(b"c"))
    assert [watch_id for watch_id, _ in changes(stream)] == [0, -1, 0, 1]


def test_progress_follows_all_changes_up_to_its_revision(server: EtcdTestServer, client: GrpcClient) -> None:
    for key in "abc":
        server.put(key)
    stream = client.begin("Watch").send(create(b"b"), create(b"a", start_revision=1), PROGRESS)
    answers = stream.take()
    assert answers[-1] == {"revision": 4, "watch_id": -1} and answers[-2]["events"][0]["kv"]["key"] == b"a"
    server.put("a")
    server.put("b")
    assert changes(stream) == [(1, [5]), (0, [6])]


def test_no_progress_is_sent_before_the_start_of_a_watch(server: EtcdTestServer, client: GrpcClient) -> None:
    """A client that continues from it would get earlier changes."""
    stream = client.begin("Watch").send(create(b"a", start_revision=3, progress_notify=True))
    stream.take()
    server.clock.pump([0.5] * 120)
    assert stream.send(PROGRESS).take() == []
    server.put("other")
    assert stream.send(PROGRESS).take()[-1] == {"revision": 2, "watch_id": -1}


def test_progress_precedes_all_later_changes(server: EtcdTestServer, client: GrpcClient) -> None:
    """A client that continues from it would get them twice."""
    stream, clerk = client.begin("Watch").send(create(b"a")), server.clerk_of("")
    stream.take()
    server.put("other")
    read = server.http.gateway._store.read_revision  # type: ignore[union-attr]

    async def read_and_change(*arguments: Any) -> int:
        revision = await read(*arguments)
        await clerk.put("{etcd:default}a", "")
        return revision

    server.http.gateway._store.read_revision = read_and_change  # type: ignore[union-attr,method-assign]
    progress, changed = stream.send(PROGRESS).take()
    assert progress == {"revision": 2, "watch_id": -1} and changed["events"][0]["kv"]["mod_revision"] == 3


@pytest.mark.parametrize("by_client", [False, True])
def test_a_compacted_watch_ends_alone(server: EtcdTestServer, client: GrpcClient, by_client: bool) -> None:
    server.put("a")
    server.put("a")
    if by_client:
        assert client.ask("Compact", revision=3) == {"revision": 3}
        compacted = (11, "etcdserver: mvcc: required revision has been compacted")
        assert client.ask("Compact", revision=3) == client.ask("Range", key=b"a", revision=2) == compacted
        assert client.ask("Range", key=b"a", revision=3)["count"] == 1
    else:
        for is_kept in (False, True):
            server.group.change(KeepHistory(tuple(range(4)), is_kept))
    stream = client.begin("Watch").send(create(b"a", start_revision=2))
    created, cancelled = stream.take()
    assert created["created"] and cancelled["canceled"] and cancelled["compact_revision"] >= 3
    stream.send(create(b"b", start_revision=cancelled["compact_revision"]), cancel(0), PROGRESS)
    assert changes(stream) == [(1, []), (-1, [])]


def test_a_watch_is_cancelled_when_its_permission_is_revoked() -> None:
    verifier = scram.make_verifier("right", bytes(16), 2)
    server = EtcdTestServer(User("ann", reads=("",), verifier=verifier), is_closed=True)
    token = GrpcClient(server).ask("Authenticate", name="ann", password="right")["token"]
    stream = GrpcClient(server, token=token).begin("Watch").send(create(b"a"), create(b"b"))
    stream.take()
    server.group.change(AdoptUsers(CLUSTER, Users(2, (User("ann", reads=("{etcd:default}b",)),))))
    for key in "ab":
        server.clerk_of("").put(f"{{etcd:default}}{key}", "")
    cancelled, other = stream.take()
    assert cancelled["canceled"] and "permission denied" in cancelled["cancel_reason"] and "events" not in cancelled
    assert (other["watch_id"], [each["kv"]["mod_revision"] for each in other["events"]]) == (1, [3])
    server.close()
