"""The table of messages. compare_with_etcd.py and test_etcd_etcdctl.py check its numbers against etcd."""

import pytest

from tests.listeners.etcd.etcd_server import EtcdTestServer
from twisted_kv.listeners.etcd.errors import EtcdError
from twisted_kv.listeners.etcd.grpc_messages import METHODS

TXN, WATCH = METHODS[b"/etcdserverpb.KV/Txn"], METHODS[b"/etcdserverpb.Watch/Watch"]


def test_every_method_has_a_handler(server: EtcdTestServer) -> None:
    gateway = server.http.gateway
    assert gateway is not None
    handled = {*gateway.calls, *gateway.public_calls, *gateway.streams}
    old_names = {path for path in handled if path.startswith("/v3/kv/lease/")}
    assert {method.path for method in METHODS.values()} == handled - old_names


def test_fields_of_a_request() -> None:
    """A comparison with the end of a range, which is field 64; an empty put; and the unknown field 15."""
    asked = TXN.decode(bytes.fromhex("0a0e 0802 1a0161 2807 8204026162 7801 1202 1200"))
    [compare], [put] = asked.messages("compare"), asked.messages("success")
    assert (compare.octets("key"), compare.octets("range_end"), compare.octets("value")) == (b"a", b"ab", b"")
    assert (compare.choice("result", [*"=><"]), compare.number("create_revision")) == ("<", 7)
    assert put.message("request_put") is not None and put.message("request_range") is None
    assert asked.messages("failure") == []


def test_fields_of_an_answer() -> None:
    """Events are field 11; an empty header is sent."""
    encoded = WATCH.encode({"header": {}, "events": [{"type": "DELETE", "kv": {"key": b"a"}}]})
    assert encoded == bytes.fromhex("0a00 5a07 0801 1203 0a0161")


@pytest.mark.parametrize("data", [b"\x0a", b"\x0a\x05a", b"\xff" * 11, b"\x00"])
def test_other_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(EtcdError, match="not a valid message"):
        TXN.decode(data)
