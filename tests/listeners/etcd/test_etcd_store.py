import pytest

from tests.listeners.etcd.etcd_server import EtcdTestServer, b64
from twisted_kv.common.constants import VALUE_BYTES_DEFAULT


def log_entries(server: EtcdTestServer) -> int:
    return server.group.applied


def test_reading_needs_no_log_entry(server: EtcdTestServer) -> None:
    server.put("a")
    before = log_entries(server)
    server.ask("/v3/kv/range", key="YQ==")
    server.ask("/v3/kv/txn", compare=[{"key": "YQ=="}], success=[{"request_range": {"key": "YQ=="}}])
    server.ask("/v3/lease/timetolive", ID=7)
    assert log_entries(server) == before


def test_a_large_transaction_that_reads_is_executed(server: EtcdTestServer) -> None:
    value = b64("x" * 100_000)
    server.ask("/v3/kv/put", key="YQ==", value=value)
    assert server.ask("/v3/kv/txn", compare=[{"key": "YQ==", "target": "VALUE", "value": value}])["succeeded"]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 8])
def test_a_request_that_is_too_large_does_not_harm_others(server: EtcdTestServer, count: int) -> None:
    """It would be refused together with all others that travel with it."""
    large = b64(b"x" * (VALUE_BYTES_DEFAULT + (count == 1)))
    puts = [{"request_put": {"key": b64(str(number)), "value": large}} for number in range(count)]
    status, answer = server.post("/v3/kv/txn", {"success": puts})
    assert (status, answer["message"]) == (400, "etcdserver: request is too large")
