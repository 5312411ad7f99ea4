"""Locks and elections as clients of etcd use them; the expected answers were recorded from etcd 3.5.1."""

import json
from typing import Any

import pytest

from tests.listeners.etcd.etcd_server import Connection, EtcdTestServer, b64, keys_of

ALL = {"key": "AA==", "range_end": "AA=="}
FIRST, SECOND = b64("e/4d"), b64("e/4e")


@pytest.fixture
def leased(server: EtcdTestServer) -> EtcdTestServer:
    """There are leases 77 and 78, in keys 4d and 4e."""
    for lease in (77, 78):
        server.ask("/v3/lease/grant", TTL=60, ID=lease)
    return server


def begin(server: EtcdTestServer, path: str, **fields: Any) -> Connection:
    """Send a request whose answer may take long."""
    connection = Connection(server)
    connection.send(path, json.dumps(fields).encode())
    return connection


def answer_of(connection: Connection) -> Any:
    """Return the answer that has arrived, without its header; None: none has."""
    received = connection.take().partition(b"\r\n\r\n")[2]
    if not received:
        return None
    answer = json.loads(received)
    answer.pop("header", None)
    return answer


def test_a_lock_is_a_key_with_a_lease(leased: EtcdTestServer) -> None:
    """The same lease gets the same lock again."""
    for _ in range(2):
        assert leased.ask("/v3/lock/lock", name=b64("l"), lease=77) == {"key": b64("l/4d")}
    assert leased.ask("/v3/lock/lock", lease=77) == {"key": b64("/4d")}
    assert keys_of(leased.ask("/v3/kv/range", **ALL)) == ["/4d", "l/4d"]
    for _ in range(2):
        assert leased.ask("/v3/lock/unlock", key=b64("l/4d")) == {}
    assert keys_of(leased.ask("/v3/kv/range", **ALL)) == ["/4d"]


def test_without_a_lease_a_lock_lasts_for_a_minute(server: EtcdTestServer) -> None:
    key = server.ask("/v3/lock/lock", name=b64("l"))["key"]
    [found] = server.ask("/v3/kv/range", key=key)["kvs"]
    assert server.ask("/v3/lease/timetolive", ID=found["lease"])["grantedTTL"] == "60"


def test_a_lock_goes_to_who_waits_longest(leased: EtcdTestServer) -> None:
    leased.ask("/v3/lease/grant", TTL=60, ID=1)
    leased.ask("/v3/lock/lock", name=b64("l"), lease=78)
    waiting = [begin(leased, "/v3/lock/lock", name=b64("l"), lease=lease) for lease in (77, 1)]
    assert [answer_of(each) for each in waiting] == [None, None]
    leased.ask("/v3/lock/unlock", key=b64("l/4e"))
    assert [answer_of(each) for each in waiting] == [{"key": b64("l/4d")}, None]
    leased.ask("/v3/lease/revoke", ID=77)
    leased.run()
    assert answer_of(waiting[1]) == {"key": b64("l/1")}


def test_a_lock_that_passes_on_is_no_work_for_the_others(
    server: EtcdTestServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the work would grow with the square of their number."""
    for lease in range(1, 10):
        server.ask("/v3/lease/grant", TTL=60, ID=lease)
    server.ask("/v3/lock/lock", name=b64("l"), lease=1)
    waiting = [begin(server, "/v3/lock/lock", name=b64("l"), lease=lease) for lease in range(2, 10)]
    read: list[Any] = []
    original = server.group.read
    monkeypatch.setattr(server.group, "read", lambda query: original(query).addCallback(lambda a: read.append(a) or a))
    server.ask("/v3/lock/unlock", key=b64("l/1"))
    assert [answer_of(each) for each in waiting] == [{"key": b64("l/2")}] + [None] * 7
    assert str(read).count("l/2") == 1 and "l/3" not in str(read)
    for each in reversed(waiting):
        each.close()
        server.run()


def test_who_goes_away_leaves_the_queue(leased: EtcdTestServer) -> None:
    leased.ask("/v3/lock/lock", name=b64("l"), lease=77)
    waiting = begin(leased, "/v3/lock/lock", name=b64("l"), lease=78)
    assert keys_of(leased.ask("/v3/kv/range", **ALL)) == ["l/4d", "l/4e"]
    waiting.close()
    leased.run()
    assert keys_of(leased.ask("/v3/kv/range", **ALL)) == ["l/4d"]


def test_a_lost_connection_does_not_end_a_later_request(leased: EtcdTestServer) -> None:
    """The client may have got the lock by another one before the server notices this: there would be two holders."""
    leased.ask("/v3/lock/lock", name=b64("l"), lease=77)
    lost, waiting = (begin(leased, "/v3/lock/lock", name=b64("l"), lease=78) for _ in range(2))
    lost.close()
    leased.run()
    assert keys_of(leased.ask("/v3/kv/range", **ALL)) == ["l/4d", "l/4e"]
    last = begin(leased, "/v3/lock/lock", name=b64("l"), lease=78)
    last.close()
    leased.run()
    assert keys_of(leased.ask("/v3/kv/range", **ALL)) == ["l/4d"], "nobody holds it: the first key is there"
    waiting.close()


def test_a_place_that_was_left_and_entered_again_is_the_last_one(leased: EtcdTestServer) -> None:
    """An earlier request of the same client must not get the lock before those who have come meanwhile."""
    leased.ask("/v3/lease/grant", TTL=60, ID=1)
    leased.ask("/v3/lock/lock", name=b64("l"), lease=77)
    earlier = begin(leased, "/v3/lock/lock", name=b64("l"), lease=78)
    leased.ask("/v3/lock/unlock", key=b64("l/4e"))
    other, later = (begin(leased, "/v3/lock/lock", name=b64("l"), lease=lease) for lease in (1, 78))
    leased.ask("/v3/lock/unlock", key=b64("l/4d"))
    leased.run()
    assert answer_of(other) == {"key": b64("l/1")}
    assert answer_of(earlier)["error"] == "mutex: session is expired"
    assert answer_of(later) is None
    later.close()
    leased.run()


def test_a_lease_that_ends_while_waiting_gets_no_lock(leased: EtcdTestServer) -> None:
    leased.ask("/v3/lock/lock", name=b64("l"), lease=77)
    waiting = begin(leased, "/v3/lock/lock", name=b64("l"), lease=78)
    leased.ask("/v3/lease/revoke", ID=78)
    leased.ask("/v3/lock/unlock", key=b64("l/4d"))
    leased.run()
    assert answer_of(waiting)["error"] == "mutex: session is expired"


def test_an_election(leased: EtcdTestServer) -> None:
    leader = {"name": b64("e"), "key": FIRST, "rev": "2", "lease": "77"}
    assert leased.ask("/v3/election/campaign", name=b64("e"), lease=77, value=b64("v1")) == {"leader": leader}
    assert leased.ask("/v3/election/campaign", name=b64("e"), lease=77, value=b64("v2")) == {"leader": leader}
    waiting = begin(leased, "/v3/election/campaign", name=b64("e"), lease=78, value=b64("other"))
    found = leased.ask("/v3/election/leader", name=b64("e"))["kv"]
    assert (found["key"], found["value"], found["version"], found["lease"]) == (FIRST, b64("v2"), "2", "77")
    assert leased.ask("/v3/election/proclaim", leader=leader, value=b64("v3")) == {}
    assert leased.ask("/v3/election/leader", name=b64("e"))["kv"]["value"] == b64("v3")
    assert leased.ask("/v3/election/resign", leader={**leader, "rev": "1"}) == {}, "of an earlier term"
    assert answer_of(waiting) is None
    assert leased.ask("/v3/election/resign", leader=leader) == {}
    assert answer_of(waiting)["leader"]["key"] == SECOND
    assert leased.ask("/v3/election/resign", leader=leader) == {}
    assert leased.ask("/v3/election/leader", name=b64("e"))["kv"]["value"] == b64("other")


def test_observers_get_each_value_of_each_leader(leased: EtcdTestServer) -> None:
    def received() -> list[tuple[str, str]]:
        results = [json.loads(chunk)["result"] for chunk in observer.chunks() if chunk]
        assert all(result["header"] for result in results)
        return [(result["kv"]["key"], result["kv"]["value"]) for result in results]

    observer = begin(leased, "/v3/election/observe", name=b64("e"))
    assert received() == []
    leader = leased.ask("/v3/election/campaign", name=b64("e"), lease=77, value="djE=")["leader"]
    assert received() == [(FIRST, "djE=")]
    waiting = begin(leased, "/v3/election/campaign", name=b64("e"), lease=78, value="djI=")
    leased.ask("/v3/election/proclaim", leader=leader, value="djM=")
    assert received() == [(FIRST, "djM=")]
    leased.ask("/v3/lease/revoke", ID=77)
    leased.run()
    assert received() == [(SECOND, "djI=")] and answer_of(waiting)["leader"]["key"] == SECOND
    leased.ask("/v3/lease/revoke", ID=78)
    leased.run()
    assert received() == []
    observer.close()


@pytest.mark.parametrize(
    ("path", "body", "text"),
    [
        ("lock/lock", {"name": "bA==", "lease": 123}, "etcdserver: requested lease not found"),
        ("lock/lock", {"name": "bA==", "lease": -1}, "etcdserver: requested lease not found"),
        ("lock/unlock", {}, "etcdserver: key is not provided"),
        ("election/campaign", {"name": "ZQ==", "lease": 999}, "etcdserver: requested lease not found"),
        ("election/leader", {"name": "ZQ=="}, "election: no leader"),
        ("election/proclaim", {"value": "eA=="}, '"leader" field must be provided'),
        ("election/proclaim", {"leader": {"key": "ZS80ZA==", "rev": "1", "lease": "77"}}, "election: not leader"),
        ("election/resign", {}, '"leader" field must be provided'),
    ],
)
def test_errors_have_the_code_unknown(leased: EtcdTestServer, path: str, body: Any, text: str) -> None:
    assert leased.post(f"/v3/{path}", body) == (500, {"error": text, "code": 2, "message": text})
