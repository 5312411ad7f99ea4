"""A database that a user may not read does not look empty, and does not keep INFO from working."""

from contextlib import closing

from tests.listeners.redis.simulated_redis import SimulatedRedis
from tests.support.inspected_cluster import InspectedCluster


def test_only_info_leaves_out_a_forbidden_database() -> None:
    with InspectedCluster(members=1, controllers=1, shards=2) as cluster, closing(SimulatedRedis(cluster)) as server:
        server.connect().ask("SET a 1")
        server.connect(1).ask("SET b 1")
        user = server.log_in("bob", ("{redis:1}",), ("{redis:1}",))
        keyspace = repr(user.ask("INFO keyspace"))
        assert "db1:keys=1" in keyspace and "db0" not in keyspace
        user.ask("SELECT 0")
        for command in ("DBSIZE", "KEYS *", "SCAN 0"):
            assert "NOPERM" in repr(user.ask(command))
