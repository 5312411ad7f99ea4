import pytest

from tests.listeners.etcd.etcd_server import EtcdTestServer
from twisted_kv.replica.settings import MEMBER_SETTINGS


def shards_with_history(server: EtcdTestServer) -> list[int]:
    return [*server.group.machine.shards_with_history()]


@pytest.mark.slow
def test_the_history_is_kept_while_the_listener_is_used(server: EtcdTestServer) -> None:
    """Also if no client watches at the moment."""
    assert shards_with_history(server) == []
    server.put("a")
    assert len(shards_with_history(server)) == 1
    server.run(MEMBER_SETTINGS.history_seconds * 1.5)
    server.put("b")
    assert len(shards_with_history(server)) == 1


def test_it_begins_again_after_a_failure(server: EtcdTestServer) -> None:
    server.put("a")
    keeper = server.http.gateway._store._history  # type: ignore[union-attr]
    server.group.is_down = True
    server.run(80)
    assert keeper._watching is None
    server.group.is_down = False
    server.put("b")
    assert keeper._watching is not None
