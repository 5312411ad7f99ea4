"""Ranges of any size, in the present and at an earlier revision."""

import json
from base64 import b64decode
from random import Random
from typing import Any

import pytest
from twisted.internet.task import deferLater

from tests.listeners.etcd.etcd_server import Connection, EtcdTestServer, b64
from tests.listeners.etcd.grpc_client import GrpcClient
from tests.support.settings import knobs_with
from twisted_kv.listeners.etcd import messages
from twisted_kv.replica.handlers.history_limits import HistoryLimits
from twisted_kv.state_machine.commands import KeepHistory

ALL = {"key": "AA==", "range_end": "AA=="}


def values_of(answer: Any) -> dict[str, str]:
    return {
        b64decode(each["key"]).decode(): b64decode(each.get("value", "")).decode() for each in answer.get("kvs", ())
    }


@pytest.fixture
def changed(server: EtcdTestServer) -> EtcdTestServer:
    """A space after six revisions."""
    server.put("a", "1")  # 2
    server.put("b", "1")
    server.put("a", "2")
    server.ask("/v3/kv/deleterange", **ALL)  # 5
    server.put("b", "3")
    return server


@pytest.mark.parametrize(
    ("revision", "values"),
    [
        (1, {}),
        (2, {"a": "1"}),
        (3, {"a": "1", "b": "1"}),
        (4, {"a": "2", "b": "1"}),
        (5, {}),
        (6, {"b": "3"}),
    ],
)
def test_every_revision_can_be_read(changed: EtcdTestServer, revision: int, values: dict[str, str]) -> None:
    status, answer = changed.post("/v3/kv/range", {**ALL, "revision": revision})
    assert (status, values_of(answer), answer["header"]["revision"]) == (200, values, "6")
    assert int(answer.get("count", 0)) == len(values)


def test_with_a_limit_and_of_one_key(changed: EtcdTestServer) -> None:
    found = changed.ask("/v3/kv/range", **ALL, revision="4", limit=1, sort_order="DESCEND")
    assert (values_of(found), found["more"], found["count"]) == ({"b": "1"}, True, "2")
    [entry] = changed.ask("/v3/kv/range", key="YQ==", revision=4)["kvs"]
    assert entry == {"key": "YQ==", "create_revision": "2", "mod_revision": "4", "version": "2", "value": b64("2")}


def test_many_changes(server: EtcdTestServer) -> None:
    """More than a server sends at once."""
    server.put("first")
    for number in range(8):
        server.ask("/v3/kv/put", key=b64(str(number)), value=b64("x" * 100_000))
    assert values_of(server.ask("/v3/kv/range", **ALL, revision=2)) == {"first": ""}


def test_an_unchanged_range_is_read_at_once(server: EtcdTestServer) -> None:
    server.put("a")
    server.put("b")
    assert values_of(server.ask("/v3/kv/range", key="YQ==", revision=2)) == {"a": ""}


def test_beyond_the_history(changed: EtcdTestServer) -> None:
    for is_kept in (False, True):
        changed.group.change(KeepHistory(tuple(range(4)), is_kept))
    for revision, text in ((5, "has been compacted"), (99, "is a future revision")):
        status, answer = changed.post("/v3/kv/range", {**ALL, "revision": revision})
        assert (status, answer["code"], answer["message"]) == (400, 11, f"etcdserver: mvcc: required revision {text}")
    assert values_of(changed.ask("/v3/kv/range", **ALL, revision=6)) == {"b": "3"}


def test_without_an_order_only_the_first_keys_are_sorted(server: EtcdTestServer) -> None:
    """As at the present revision, and in etcd."""
    for key in ("c", "b", "a"):
        server.put(key)
    server.put("z")
    for revision in (0, 4):
        asked = {"limit": 1, "sort_target": "CREATE", "revision": revision}
        assert values_of(server.ask("/v3/kv/range", **ALL, **asked)) == {"b": ""}


def fill(server: EtcdTestServer, count: int, size: int) -> int:
    """Put keys below a/ in one revision, and return it."""
    puts = [{"request_put": {"key": b64(f"a/{n:03}"), "value": b64(str(n % 10) * size)}} for n in range(count)]
    return int(server.post("/v3/kv/txn", {"success": puts})[1]["header"]["revision"])


@pytest.mark.slow
def test_a_range_that_does_not_fit_into_the_memory_is_refused(server: EtcdTestServer, free_memory: Any) -> None:
    for number in range(18):
        server.put(f"a/{number:02}", "x" * 1_000_000)
    free_memory(10_000_000)
    status, answer = server.post("/v3/kv/range", ALL)
    assert (status, answer["code"]) == (429, 8) and "read it with a limit" in answer["message"]
    assert len(server.ask("/v3/kv/range", **ALL, limit=2)["kvs"]) == 2


@pytest.mark.slow
def test_more_than_a_transaction_can_return(server: EtcdTestServer) -> None:
    server.put("first")
    for number in range(18):
        server.put(f"a/{number:02}", "x" * 1_000_000)
    for revision in (0, 20):
        found = values_of(server.ask("/v3/kv/range", key=b64("a/"), range_end=b64("a0"), revision=revision))
        assert found == {f"a/{number:02}": "x" * 1_000_000 for number in range(18)}


@pytest.mark.slow
@pytest.mark.parametrize("in_the_past", [False, True])
@pytest.mark.parametrize(
    ("fields", "returned"),
    [
        ({"limit": 2}, 2),
        ({"limit": 1, "sort_order": "DESCEND"}, 1),
        ({"limit": 2, "sort_order": "DESCEND", "sort_target": "MOD"}, 2),
        ({"min_mod_revision": 1000}, 0),
        ({"count_only": True}, 0),
        ({"keys_only": True}, 0),
    ],
)
def test_only_the_values_that_are_returned_are_read(
    server: EtcdTestServer, fields: Any, returned: int, in_the_past: bool
) -> None:
    """And one more, which shows that there are more."""
    revision = fill(server, 50, 10_000)
    if in_the_past:
        fill(server, 50, 10_001)
    before = server.group.answered_bytes
    assert server.ask("/v3/kv/range", **ALL, **fields, revision=revision * in_the_past)["count"] == "50"
    assert server.group.answered_bytes - before < (returned + 1.5) * 10_000


@pytest.mark.knobs(page_bytes=1)
def test_pages_have_the_revision_of_the_first_one(server: EtcdTestServer, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(server, 10, 1)
    store, expected = server.http.gateway._store, values_of(server.ask("/v3/kv/range", **ALL))
    read_at = store.read_at

    async def read_then_delete(caller: str, query: Any) -> Any:
        page = await read_at(caller, query)
        await server.clerk_of("").delete(f"{store.space.prefix}a/{9 - int(page.entries[0].key[-3:]):03}")
        return page

    monkeypatch.setattr(store, "read_at", read_then_delete)
    assert values_of(server.ask("/v3/kv/range", **ALL)) == expected
    assert server.group.applied > 10


@pytest.mark.knobs(page_bytes=200)
@pytest.mark.slow
@pytest.mark.pure
def test_any_request_at_a_revision_gets_the_answer_of_that_time(
    server: EtcdTestServer, client: GrpcClient, monkeypatch: pytest.MonkeyPatch, new_seed: int
) -> None:
    """Within a transaction a range is read in another way, at once."""
    monkeypatch.setattr(messages, "PART_BYTES", 600)
    random, asked = Random(new_seed), []
    for _ in range(60):
        key, other = (bytes([random.choice(b"abcdefgh")]) for _ in range(2))
        if random.random() < 0.75:
            client.ask("Put", key=key, value=random.randbytes(2))
        else:
            client.ask("DeleteRange", key=key, range_end=other)
        options = {
            "range_end": random.choice([other, b"\0", b"\0"]),
            "limit": random.randint(1, 4),
            "sort_order": random.choice(["ASCEND", "DESCEND"]),
            "sort_target": random.choice(["KEY", "VERSION", "CREATE", "MOD", "VALUE"]),
            "min_mod_revision": random.randint(1, 30),
        }
        request = {"key": random.choice([b"a", key])} | {
            name: each for name, each in options.items() if random.random() < 0.7
        }
        done = client.ask("Txn", success=[{"request_range": request}])
        expected = done["responses"][0]["response_range"]
        asked.append(
            (request | {"revision": done["revision"]}, {name: expected[name] for name in expected if name != "header"})
        )
        for request, expected in random.choices(asked, k=2):
            assert client.ask("Range", **request) == expected | {"revision": done["revision"]}, (new_seed, request)


def test_results_that_are_too_large_for_a_transaction_are_the_same() -> None:
    everything = {"key": b64("a/"), "range_end": b64("a0")}
    steps = [
        {"request_range": everything},
        {"request_put": {"key": b64("a/001"), "value": b64("new"), "prev_kv": True}},
        {
            "request_txn": {
                "success": [{"request_put": {"key": b64("a/0011")}}, {"request_range": {"key": b64("a/001")}}]
            }
        },
        {"request_delete_range": {"key": b64("a/003"), "range_end": b64("a/006"), "prev_kv": True}},
        {"request_delete_range": {"key": b64("a/007"), "prev_kv": True}},
        {"request_range": everything | {"limit": 4}},
        {"request_range": everything | {"limit": 2, "sort_order": "DESCEND", "keys_only": True}},
    ]
    answers = []
    for limit in (1_000_000, 150):
        server = EtcdTestServer(knobs=knobs_with(result_bytes=limit))
        fill(server, 9, 100)
        calls = [
            ("txn", {"success": steps[:1]}),
            ("txn", {"success": steps}),
            ("deleterange", ALL | {"prev_kv": True}),
        ]
        answers.append([server.ask(f"/v3/kv/{path}", **fields) for path, fields in calls])
        server.close()
    assert answers[0] == answers[1] and answers[1][2]["deleted"] == "6"


def test_a_slow_read_outlasts_the_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """It returns what a deletion has removed, while another key is written. Afterwards the memory is free."""
    server = EtcdTestServer(
        knobs=knobs_with(page_bytes=1, history_bytes=1, result_bytes=150, history_limits=HistoryLimits(0, 0))
    )
    revision, store = fill(server, 9, 100), server.http.gateway._store
    read_at = store.read_at

    async def read_slowly(caller: str, query: Any) -> Any:
        await server.clerk_of("").put(f"{store.space.prefix}other", "")
        await deferLater(server.clock, 0.4)
        return await read_at(caller, query)

    monkeypatch.setattr(store, "read_at", read_slowly)
    connection, asked = Connection(server), {"key": b64("a/"), "range_end": b64("a0")}
    connection.send("/v3/kv/deleterange", json.dumps(asked | {"prev_kv": True}).encode())
    server.run(15)
    assert len(json.loads(connection.take().partition(b"\r\n\r\n")[2])["prev_kvs"]) == 9
    monkeypatch.setattr(store, "read_at", read_at)
    assert server.post("/v3/kv/range", asked | {"revision": revision})[0] == 400
    server.close()
