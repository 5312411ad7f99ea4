"""Ranges and transactions, with every option that etcd has."""

from typing import Any

import pytest

from tests.listeners.etcd.etcd_server import EtcdTestServer, b64, keys_of

ALL = {"key": "AA==", "range_end": "AA=="}


@pytest.fixture
def filled(server: EtcdTestServer) -> EtcdTestServer:
    """Keys a to d; b was changed last, and twice."""
    for key, value in (("a", "4"), ("b", "0"), ("c", "2"), ("d", "1"), ("b", "3")):
        server.put(key, value)
    return server


@pytest.mark.parametrize(
    ("asked", "keys"),
    [
        ({}, "abcd"),
        ({"limit": 2}, "ab"),
        ({"limit": "9"}, "abcd"),
        ({"sort_order": "DESCEND"}, "dcba"),
        ({"sort_order": 2, "sort_target": 4}, "abcd"),
        ({"sort_order": "ASCEND", "sort_target": "VALUE", "keys_only": True}, "dcba"),
        ({"sort_order": "ASCEND", "sort_target": "MOD", "limit": 3}, "acd"),
        ({"sort_target": "VERSION"}, "acdb"),
        ({"sortOrder": "DESCEND", "sortTarget": "CREATE"}, "dcba"),
        ({"min_mod_revision": 4, "max_mod_revision": 5}, "cd"),
        ({"max_create_revision": 3}, "ab"),
        ({"count_only": True}, ""),
    ],
)
def test_ranges(filled: EtcdTestServer, asked: dict[str, Any], keys: str) -> None:
    found = filled.ask("/v3/kv/range", **ALL, **asked)
    assert ("".join(keys_of(found)), found["count"]) == (keys, "4")
    assert found.get("more", False) == (asked.get("limit") in (2, 3))
    assert all(("value" in each) != asked.get("keys_only", False) for each in found.get("kvs", ()))


def test_keys_are_bytes_in_the_order_of_etcd(server: EtcdTestServer) -> None:
    keys = [b"\x00", b"\x7f", b"\x80", "é".encode(), b"\xff", b"\xff\xff"]
    for key in reversed(keys):
        server.ask("/v3/kv/put", key=b64(key))
    assert [each["key"] for each in server.ask("/v3/kv/range", **ALL)["kvs"]] == [*map(b64, keys)]
    some = server.ask("/v3/kv/range", key=b64(b"\x80"), range_end=b64(b"\xff\x00"))
    assert [each["key"] for each in some["kvs"]] == [*map(b64, keys[2:5])]
    assert server.ask("/v3/kv/range", key="Yg==", range_end="YQ==") == {}, "the end is before the beginning"


def test_an_empty_value_is_a_value(server: EtcdTestServer) -> None:
    server.put("a")
    [found] = server.ask("/v3/kv/range", key="YQ==")["kvs"]
    assert found == {"key": "YQ==", "create_revision": "2", "mod_revision": "2", "version": "1"}


def compare(server: EtcdTestServer, **asked: Any) -> bool:
    return bool(server.ask("/v3/kv/txn", compare=[asked]).get("succeeded", False))


def test_comparisons(filled: EtcdTestServer) -> None:
    a, none = {"key": "YQ=="}, {"key": "eg=="}
    assert compare(filled, **a, target="MOD", mod_revision="2")
    assert compare(filled, **a, target=0, result=1, version=0)
    assert compare(filled, **a, target="VALUE", value=b64("4"))
    assert compare(filled, **a, target="VALUE", result="LESS", value=b64(b"\xff"))
    assert compare(filled, **a, target="LEASE", lease=0)
    assert not compare(filled, **a, target="CREATE", create_revision=3)
    assert compare(filled, **none, target="VERSION", version=0)
    assert not compare(filled, **none, target="VALUE", result="NOT_EQUAL", value=""), "an absent key has no value"
    assert compare(filled, **ALL, target="CREATE", result="GREATER", create_revision=1), "of all keys"
    assert not compare(filled, **ALL, target="MOD", result="GREATER", mod_revision=2)


def test_a_transaction_has_one_revision_and_later_operations_see_earlier_ones(filled: EtcdTestServer) -> None:
    answer = filled.ask(
        "/v3/kv/txn",
        success=[
            {"request_delete_range": {"key": "YQ==", "range_end": "Yw==", "prev_kv": True}},
            {"request_put": {"key": "eA==", "value": "MQ=="}},
            {"request_range": ALL},
        ],
    )
    deleted, _, found = answer["responses"]
    assert deleted["response_delete_range"]["deleted"] == "2"
    assert [each["value"] for each in deleted["response_delete_range"]["prev_kvs"]] == [b64("4"), b64("3")]
    assert keys_of(found["response_range"]) == ["c", "d", "x"]
    assert found["response_range"]["kvs"][2]["mod_revision"] == found["response_range"]["header"]["revision"] == "7"


def test_a_key_is_created_or_gets_another_lease(server: EtcdTestServer) -> None:
    """Only the branch that is executed needs a present key."""
    server.ask("/v3/lease/grant", TTL=30, ID=7)
    member = {"key": b64("member"), "lease": "7"}
    asked = {
        "compare": [{"key": b64("member"), "target": "CREATE", "create_revision": "0"}],
        "success": [{"request_put": {**member, "value": b64("v")}}],
        "failure": [{"request_put": {**member, "ignore_value": True}}],
    }
    assert [server.ask("/v3/kv/txn", **asked).get("succeeded", False) for _ in range(2)] == [True, False]


def test_a_transaction_within_another_one(server: EtcdTestServer) -> None:
    """As Patroni updates the key of its leader, or creates it if it is absent."""
    leader, value = {"key": b64("leader")}, {"value": b64("one")}
    create = {
        "compare": [{**leader, "target": "CREATE", "create_revision": "0"}],
        "success": [{"request_put": {**leader, **value}}],
    }
    update = {
        "compare": [{**leader, "target": "VALUE", **value}],
        "success": [{"request_put": {**leader, **value}}],
        "failure": [{"request_txn": create}],
    }
    put = {"response_put": {"header": {"revision": "2"}}}
    inner = {"header": {}, "succeeded": True, "responses": [put]}
    assert server.ask("/v3/kv/txn", **update) == {"responses": [{"response_txn": inner}]}
    assert server.ask("/v3/kv/txn", **update)["succeeded"]
    assert server.ask("/v3/kv/txn") == {"succeeded": True}


def put(key: str) -> dict[str, Any]:
    return {"request_put": {"key": b64(key)}}


def delete(key: str, end: str = "") -> dict[str, Any]:
    return {"request_delete_range": {"key": b64(key), "range_end": b64(end)}}


@pytest.mark.parametrize(
    ("operations", "is_refused"),
    [
        ([put("a"), put("a")], True),
        ([put("b"), delete("a", "c")], True),
        ([put("c"), delete("a", "c")], False),
        ([delete("a", "\0"), put("b")], False),
        ([put("a"), {"request_txn": {"failure": [put("a")]}}], True),
        ([{"request_txn": {"success": [put("a")], "failure": [put("a")]}}], False),
        ([{"request_txn": {"success": [delete("a")]}}, put("a")], True),
    ],
)
def test_a_key_is_changed_once(server: EtcdTestServer, operations: list[Any], is_refused: bool) -> None:
    status, answer = server.post("/v3/kv/txn", {"success": operations})
    assert (status == 400) is is_refused
    assert not is_refused or answer["message"] == "etcdserver: duplicate key given in txn request"


def test_all_keys_are_replaced_in_one_transaction(filled: EtcdTestServer) -> None:
    filled.ask("/v3/kv/txn", success=[{"request_delete_range": ALL}, put("b"), put("x")])
    assert keys_of(filled.ask("/v3/kv/range", **ALL)) == ["b", "x"]


def test_the_number_of_operations_is_limited(server: EtcdTestServer) -> None:
    many = [put(str(number)) for number in range(129)]
    assert server.post("/v3/kv/txn", {"success": many})[1]["code"] == 3
    assert len(server.ask("/v3/kv/txn", success=many[:128])["responses"]) == 128
    assert server.post("/v3/kv/txn", {"success": [{}]})[1]["message"] == "etcdserver: key not found"


def test_a_put_can_keep_the_value_or_the_lease(server: EtcdTestServer) -> None:
    """The answers of etcd 3.5.1, but for the revisions in headers."""
    a = {"key": "YQ=="}
    for lease in (77, 78):
        server.ask("/v3/lease/grant", TTL=60, ID=lease)
    server.put("a", "1", lease=77)
    before = {**a, "create_revision": "2", "mod_revision": "2", "version": "1", "value": "MQ==", "lease": "77"}
    assert server.ask("/v3/kv/put", **a, ignore_value=True, lease=78, prev_kv=True) == {"prev_kv": before}
    assert server.ask("/v3/kv/put", **a, ignore_lease=True, value="Mw==") == {}
    assert server.ask("/v3/kv/put", **a, ignore_lease=True, ignore_value=True) == {}
    [found] = server.ask("/v3/kv/range", **a)["kvs"]
    assert (found["value"], found["lease"], found["version"]) == ("Mw==", "78", "4")
    server.ask("/v3/kv/put", **a, ignore_value=True)
    [found] = server.ask("/v3/kv/range", **a)["kvs"]
    assert found["value"] == "Mw==" and "lease" not in found
    server.put("a", b"\xff")  # type: ignore[arg-type]
    server.ask("/v3/kv/put", **a, ignore_value=True)
    assert server.ask("/v3/kv/range", **a)["kvs"][0]["value"] == b64(b"\xff")


@pytest.mark.parametrize(
    ("asked", "text"),
    [
        ({"key": "eg==", "ignore_value": True}, "key not found"),
        ({"key": "eg==", "ignore_lease": True, "value": "eA=="}, "key not found"),
        ({"key": "YQ==", "ignore_value": True, "value": "eA=="}, "value is provided"),
        ({"key": "YQ==", "ignore_lease": True, "lease": 78}, "lease is provided"),
    ],
)
def test_what_is_kept_must_exist_and_not_be_given(filled: EtcdTestServer, asked: Any, text: str) -> None:
    """Also in a transaction, which then changes nothing."""
    expected = {"error": f"etcdserver: {text}", "code": 3, "message": f"etcdserver: {text}"}
    assert filled.post("/v3/kv/put", asked) == (400, expected)
    other = {"request_put": {"key": "cQ=="}}
    assert filled.post("/v3/kv/txn", {"success": [other, {"request_put": asked}]}) == (400, expected)
    inner = {"request_txn": {"success": [{"request_put": asked}]}}
    assert filled.post("/v3/kv/txn", {"success": [other, inner]}) == (400, expected)
    assert filled.ask("/v3/kv/range", key="cQ==") == {}


def test_of_several_errors_the_same_one_is_reported_as_by_etcd(filled: EtcdTestServer) -> None:
    def refusal(*operations: Any) -> str:
        return str(filled.post("/v3/kv/txn", {"success": operations})[1]["message"])

    wrong = {"request_put": {"key": "YQ==", "ignore_value": True, "value": "eA=="}}
    assert refusal({"request_txn": {"success": [put("a"), put("a")]}}, wrong) == "etcdserver: value is provided"
    assert refusal(wrong, {"request_put": {"ignore_value": True}}) == "etcdserver: value is provided"
    absent = {"request_put": {"key": "eg==", "ignore_value": True}}
    assert refusal(absent, {"request_txn": {"success": [delete("y", "zz")]}}) == (
        "etcdserver: duplicate key given in txn request"
    )


def test_a_put_in_the_other_branch_is_not_executed(filled: EtcdTestServer) -> None:
    kept = {"request_put": {"key": "YQ==", "ignore_value": True, "prev_kv": True}}
    absent = {"request_put": {"key": "eg==", "ignore_value": True}}
    answer = filled.ask("/v3/kv/txn", success=[kept], failure=[absent])
    [response] = answer["responses"]
    assert answer["succeeded"] and response["response_put"]["prev_kv"]["value"] == b64("4")


def test_a_kept_value_that_others_change_meanwhile_is_read_again(filled: EtcdTestServer) -> None:
    execute, changes = filled.group.submit, ["new"]

    def submit(command: bytes, *_: Any) -> Any:
        if changes:
            value = changes.pop()
            filled.put("a", value)
        return execute(command)

    filled.group.submit = submit  # type: ignore[method-assign]
    filled.ask("/v3/kv/put", key="YQ==", ignore_value=True)
    [found] = filled.ask("/v3/kv/range", key="YQ==")["kvs"]
    assert (found["value"], found["version"]) == (b64("new"), "3")
