"""Long answers are made in slices, since the listener shares its reactor with a member of a group."""

from typing import Any

import pytest

from tests.listeners.etcd.etcd_server import EtcdTestServer, b64, keys_of
from tests.listeners.etcd.grpc_client import GrpcClient
from twisted_kv.common.entry import Entry
from twisted_kv.listeners.etcd import messages, operations, store, watch
from twisted_kv.replica.log import work_queue
from twisted_kv.state_machine import slices
from twisted_kv.state_machine.transactions import TRANSACTION_RESULTS, TransactionResult

pytestmark = pytest.mark.pure

NAMES = [b"k%02d" % number for number in range(40)]

pytestmark = pytest.mark.knobs(page_bytes=100)
ALL = {"key": b"k", "range_end": b"l"}


@pytest.fixture
def turns(server: EtcdTestServer, client: GrpcClient, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Put NAMES. The list then gets the number of keys that each turn converts; a turn takes a hundredth second."""
    client.ask("Txn", success=[{"request_put": {"key": name, "value": name[::-1]}} for name in NAMES])
    counts, convert, defer = [0], messages.key_value, work_queue.deferLater

    def key_value(*arguments: Any) -> Any:
        counts[-1] += 1
        return convert(*arguments)

    def pause(clock: Any, seconds: float) -> Any:
        counts.append(0)
        return defer(clock, 0.01)

    monkeypatch.setattr(store, "DECODED_AT_ONCE", 100)
    monkeypatch.setattr(messages, "PART_BYTES", 2000)
    monkeypatch.setattr(work_queue, "deferLater", pause)
    for module in (operations, watch):
        monkeypatch.setattr(module, "key_value", key_value)
    return counts


@pytest.mark.parametrize("from_history", [False, pytest.param(True, marks=pytest.mark.knobs(result_bytes=200))])
def test_results_within_transactions(client: GrpcClient, turns: list[int], from_history: bool) -> None:
    read = {"request_range": ALL | {"sort_target": "VALUE", "sort_order": "DESCEND"}}
    deletion = {"request_txn": {"success": [{"request_delete_range": ALL | {"prev_kv": True}}]}}
    first, second, third = client.ask("Txn", success=[read, deletion, read])["responses"]
    assert [each["value"] for each in first["response_range"]["kvs"]] == sorted(name[::-1] for name in NAMES)[::-1]
    deleted = second["response_txn"]["responses"][0]["response_delete_range"]
    assert [each["key"] for each in deleted["prev_kvs"]] == NAMES and "kvs" not in third["response_range"]
    assert sum(turns) == 2 * len(NAMES) and max(turns) <= 10


def test_results_within_a_transaction_as_json(server: EtcdTestServer, turns: list[int]) -> None:
    everything = {name: b64(value) for name, value in ALL.items()}
    steps = [{"request_range": everything}, {"request_delete_range": everything | {"prev_kv": True}}]
    first, second = server.ask("/v3/kv/txn", success=steps)["responses"]
    assert keys_of(first["response_range"]) == [name.decode() for name in NAMES]
    assert second["response_delete_range"]["prev_kvs"] == first["response_range"]["kvs"] and max(turns) <= 10


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_the_events_of_a_large_revision_are_one_message(
    server: EtcdTestServer, client: GrpcClient, turns: list[int], is_interrupted: bool
) -> None:
    """A request for progress cancels the watch while it encodes them."""
    stream = client.begin("Watch")
    stream.send({"create_request": ALL | {"prev_kv": True}}).take()
    client.exchange = lambda seconds=0.1: None  # type: ignore[method-assign]
    client.begin("DeleteRange").send(ALL, ends=True)
    client.connection.protocol.dataReceived(client.frames.data_to_send())
    while len(turns) < 3:
        server.clock.advance(0.01)
    del client.exchange
    if is_interrupted:
        stream.send({"progress_request": {}})
    server.put("k")
    deleted, put = [message["events"] for message in stream.take() if "events" in message]
    assert [event["prev_kv"]["key"] for event in deleted] == NAMES and len(put) == 1
    assert max(turns) <= 10 and (sum(turns) > len(NAMES) + 1) is is_interrupted


def test_a_large_result_is_decoded_in_slices() -> None:
    entries = [Entry(f"k{number}", "v", 2, 2, 1) for number in range(30_000)]
    encoded = TRANSACTION_RESULTS.encode(TransactionResult(True, ([len(entries), entries], b"v" * 300_000), 2))
    assert len([*store.decode_result(encoded)]) > len(entries)
    assert TRANSACTION_RESULTS.encode(slices.finish(store.decode_result(encoded))) == encoded
