"""The calls as clients of etcd make them; the expected answers were recorded from etcd 3.5.1."""

import json
import zlib
from typing import Any

import pytest

from tests.listeners.etcd.etcd_server import Connection, EtcdTestServer, b64
from twisted_kv.listeners.etcd.gateway import HASHED_KEYS

ALL = {"key": "AA==", "range_end": "AA=="}
BOSS = {"key": "Ym9zcw=="}
PUT = {**BOSS, "value": "YQ=="}


def error(code: int, text: str) -> dict[str, Any]:
    return {"error": text, "code": code, "message": text}


def test_recorded_calls(server: EtcdTestServer) -> None:
    """An empty space has revision 1. What is zero, false or empty is left out."""
    status, empty = server.post("/v3/kv/range", ALL)
    assert (status, empty["header"]["revision"], empty.keys()) == (200, "1", {"header"})
    assert server.post("/v3/lease/grant", {"TTL": 15, "ID": 77})[1]["header"]["revision"] == "1"
    assert server.ask("/v3/kv/put", key="am9iLzE=", value="bmV3", lease="77") == {}
    assert server.ask("/v3/kv/put", key="am9iLzI=", value="b2xk") == {}
    before = {"key": "am9iLzI=", "create_revision": "3", "mod_revision": "3", "version": "1", "value": "b2xk"}
    assert server.ask("/v3/kv/put", key="am9iLzI=", value="aG90", prev_kv=True) == {"prev_kv": before}
    after = {"key": "am9iLzI=", "create_revision": "3", "mod_revision": "4", "version": "2", "value": "aG90"}
    jobs = {"key": "am9iLw==", "range_end": "am9iMA=="}
    found = server.ask("/v3/kv/range", **jobs, limit="1", sort_order="DESCEND", sort_target="MOD")
    assert found == {"kvs": [after], "more": True, "count": "2"}
    txn = {
        "compare": [{**BOSS, "target": "CREATE", "result": "EQUAL", "create_revision": "0"}],
        "success": [{"request_put": {**BOSS, "value": "YW5u", "lease": "77"}}],
        "failure": [{"request_range": BOSS}],
    }
    succeeded = {"succeeded": True, "responses": [{"response_put": {"header": {"revision": "5"}}}]}
    assert server.ask("/v3/kv/txn", **txn) == succeeded
    boss = {**BOSS, "create_revision": "5", "mod_revision": "5", "version": "1", "value": "YW5u", "lease": "77"}
    present = {"header": {"revision": "5"}, "kvs": [boss], "count": "1"}
    assert server.ask("/v3/kv/txn", **txn) == {"responses": [{"response_range": present}]}
    assert server.post("/v3/lease/revoke", {"ID": "77"})[1]["header"]["revision"] == "6"
    assert server.ask("/v3/lease/keepalive", ID="77")["result"].keys() == {"header", "ID"}, "no TTL"
    assert server.ask("/v3/lease/timetolive", ID="77") == {"ID": "77", "TTL": "-1"}
    assert server.ask("/v3/kv/range", **BOSS) == {}
    assert server.ask("/v3/kv/deleterange", key="am9iLzI=", prev_kv=True) == {"deleted": "1", "prev_kvs": [after]}
    status, nothing = server.post("/v3/kv/deleterange", {"key": "am9iLzI="})
    assert (nothing["header"]["revision"], nothing.keys()) == ("7", {"header"}), "nothing deleted: no new revision"


@pytest.mark.parametrize(
    ("path", "body", "status", "answer"),
    [
        ("kv/put", {"value": "Yg=="}, 400, error(3, "etcdserver: key is not provided")),
        ("kv/put", b"", 400, error(3, "etcdserver: key is not provided")),
        ("kv/put", {"key": "%%%"}, 400, error(3, "illegal base64 data at input byte 0")),
        ("kv/put", {"key": "YQ==", "lease": 123}, 404, error(5, "etcdserver: requested lease not found")),
        ("kv/put", {"key": "YQ==", "lease": -1}, 404, error(5, "etcdserver: requested lease not found")),
        (
            "kv/range",
            {"key": "YQ==", "revision": "99"},
            400,
            error(11, "etcdserver: mvcc: required revision is a future revision"),
        ),
        (
            "kv/compaction",
            {"revision": "0"},
            400,
            error(11, "etcdserver: mvcc: required revision has been compacted"),
        ),
        ("lease/revoke", {"ID": "123"}, 404, error(5, "etcdserver: requested lease not found")),
        ("lease/revoke", {}, 404, error(5, "etcdserver: requested lease not found")),
        ("lease/grant", {"TTL": "99999999999"}, 400, error(11, "etcdserver: too large lease TTL")),
        (
            "auth/authenticate",
            {"name": "a", "password": "b"},
            400,
            error(9, "etcdserver: authentication is not enabled"),
        ),
        (
            "cluster/member/add",
            {},
            501,
            error(12, "etcdserver: /v3/cluster/member/add is not supported by twisted-kv"),
        ),
        ("nosuch", {}, 404, "Not Found\n"),
        ("lease/grant", {"TTL": "9000000001"}, 400, error(11, "etcdserver: too large lease TTL")),
    ],
)
def test_errors_have_the_codes_and_texts_of_etcd(
    server: EtcdTestServer, path: str, body: Any, status: int, answer: Any
) -> None:
    assert server.post(f"/v3/{path}", body) == (status, answer)


def test_a_transaction_reads_only_the_present_revision(server: EtcdTestServer) -> None:
    server.put("a")
    txn = {"success": [{"request_range": {"key": "YQ==", "revision": 2}}]}
    assert server.post("/v3/kv/txn", txn)[1]["code"] == 11


def test_a_lease_with_an_own_id(server: EtcdTestServer) -> None:
    assert server.ask("/v3/lease/grant", TTL="0", ID=0)["TTL"] == "2"
    assert server.ask("/v3/lease/grant", TTL="60", ID="77") == {"ID": "77", "TTL": "60"}
    exists = (400, error(9, "etcdserver: lease already exists"))
    assert server.post("/v3/lease/grant", {"TTL": "60", "ID": "77"}) == exists
    server.put("a", lease=77)
    found = server.ask("/v3/kv/lease/timetolive", ID=77, keys=True)
    assert found == {"ID": "77", "TTL": "60", "grantedTTL": "60", "keys": ["YQ=="]}
    assert {"ID": "77"} in server.ask("/v3/lease/leases")["leases"]
    assert server.ask("/v3/lease/keepalive", ID="77")["result"]["TTL"] == "60"


def test_every_header_is_complete_from_the_first_call_on() -> None:
    for path, fields in (("lease/grant", {"TTL": 5}), ("lease/keepalive", {}), ("auth/status", {}), ("kv/put", PUT)):
        server = EtcdTestServer()
        answer = server.post(f"/v3/{path}", fields)[1]
        header, later = answer.get("result", answer)["header"], server.post("/v3/kv/range", ALL)[1]["header"]
        assert header == later
        server.close()


def test_the_longest_lease_is_shorter_than_that_of_etcd(server: EtcdTestServer) -> None:
    """The server chooses the time to live: clients must accept another one than they want."""
    years = 365 * 86_400
    assert int(server.ask("/v3/lease/grant", TTL=9_000_000_000)["TTL"]) == 100 * years


def test_the_path_of_old_clients(server: EtcdTestServer) -> None:
    assert server.post("/v3beta/kv/range", ALL)[0] == 200


def test_all_keys_of_a_lease_end_in_one_revision(server: EtcdTestServer) -> None:
    server.ask("/v3/lease/grant", TTL=15, ID=7)
    server.put("a", lease=7)
    server.put("b", lease=7)
    server.group.pass_ttl(1)
    server.group.pass_ttl(16)
    answer = server.post("/v3/kv/range", ALL)[1]
    assert (answer["header"]["revision"], "kvs" in answer) == ("4", False)


def test_requests_wait_for_a_leader(server: EtcdTestServer) -> None:
    """Clients give up, or go to another server, if they get an error at once."""
    server.put("a")
    server.group.is_down = True
    connection = Connection(server)
    connection.send("/v3/kv/range", b'{"key":"YQ=="}')
    server.run(2)
    assert connection.take() == b""
    server.group.is_down = False
    server.run(2)
    assert b'"count":"1"' in connection.take()
    server.group.is_down = True
    connection.send("/v3/kv/range", b'{"key":"YQ=="}')
    server.run(11)
    assert connection.take().startswith(b"HTTP/1.1 503 ")
    connection.close()


def test_members_and_status(server: EtcdTestServer) -> None:
    """Clients replace the address that they have by that of the members."""
    answer = server.post("/v3/cluster/member/list", {})[1]
    [member] = answer["members"]
    assert member["clientURLs"] == member["peerURLs"] == ["http://here:2379"]
    header = server.post("/v3/maintenance/status", {})[1]["header"]
    assert header["cluster_id"] == answer["header"]["cluster_id"] and "raft_term" not in header
    assert 0 < int(header["cluster_id"]) < 2**63 > int(header["member_id"]) > 0


def test_native_clients_read_the_same_values(server: EtcdTestServer) -> None:
    server.put("name", "Zoë")
    server.ask("/v3/kv/put", key=b64("raw"), value=b64(b"\xff"))
    values = [server.clerk_of("").get(f"{{etcd:default}}{key}") for key in ("name", "raw")]
    server.run()
    assert [value.result for value in values] == ["Zoë", b"\xff"]  # type: ignore[attr-defined]


def test_the_hash_is_that_of_all_keys_at_a_revision(server: EtcdTestServer) -> None:
    hashes = []
    for key, value in (("a", "1"), ("b", "1"), ("a", "2")):
        server.put(key, value)
        hashes.append(server.ask("/v3/maintenance/hash")["hash"])
    assert len({*hashes}) == 3 and type(hashes[0]) is int
    for number in range(2 * HASHED_KEYS):
        server.put(f"c{number}")
    stored = server.ask("/v3/kv/range", key=b64("a"), range_end=b64("d"))["kvs"]
    encoded = "".join([json.dumps(each, separators=(",", ":")) for each in stored]).encode()
    assert server.ask("/v3/maintenance/hash")["hash"] == zlib.crc32(encoded)
    assert [server.ask("/v3/maintenance/hashkv", revision=revision)["hash"] for revision in (2, 3, 4)] == hashes


def test_several_leases_are_listed(server: EtcdTestServer) -> None:
    for lease in (5, 2**62):
        server.ask("/v3/lease/grant", TTL=60, ID=lease)
    assert server.ask("/v3/lease/leases")["leases"] == [{"ID": "5"}, {"ID": str(2**62)}]


def test_there_is_no_alarm_and_nothing_to_defragment(server: EtcdTestServer) -> None:
    assert server.ask("/v3/maintenance/alarm") == server.ask("/v3/maintenance/defragment") == {}
    assert server.post("/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE"})[0] == 501
