"""``twisted-kv top`` finds hot keys on a real server without ``--web``."""

import gzip
import json
import socket
import urllib.request
from base64 import b64encode

import pytest

from tests.support.real_processes import LIMIT_SECONDS, run_kv, wait_until
from twisted_kv.operations.admin.local_cluster import free_ports

pytestmark = [pytest.mark.process, pytest.mark.slow]


def test_top_names_the_keys_of_redis_and_etcd_clients_and_other_reports_do_not(real_servers, tmp_path):
    redis, etcd = free_ports(2)
    listeners = ["--redis", f"tcp:{redis}:interface=127.0.0.1", "--etcd", f"tcp:{etcd}:interface=127.0.0.1"]
    node = real_servers.start_node(*listeners)

    def kv(*arguments):
        return run_kv("-c", node, *arguments, status=0).output

    def are_listed():
        with socket.create_connection(("127.0.0.1", redis), LIMIT_SECONDS) as connection:
            for _ in range(5):
                for command in (b"GET canary-get\r\n", b"HINCRBY canary-hash field 1\r\n"):
                    connection.sendall(command)
                    connection.recv(100)
                for call in ("put", "range"):
                    body = b'{"key": "%b"}' % b64encode(f"canary-{call}".encode())
                    urllib.request.urlopen(f"http://127.0.0.1:{etcd}/v3/kv/{call}", body, LIMIT_SECONDS).close()
        rows = json.loads(kv("top", "--once", "--interval", "0.1", "--json"))["hot_keys"]
        return {(row["key"], row["writes_per_second"] > 0) for row in rows} >= {
            ("redis:canary-get", False),
            ("redis:canary-hash", True),
            ("{etcd:default}canary-put", True),
            ("{etcd:default}canary-range", False),
        }

    kv("put", "ready", "", "--timeout", str(LIMIT_SECONDS))
    wait_until(are_listed, "top lists the keys")
    bundle = tmp_path / "bundle.tar.gz"
    kv("debug", "bundle", str(bundle))
    assert b"canary" not in gzip.decompress(bundle.read_bytes()) + kv("status", "--json").encode()
