"""The memory of a real server follows its data, as the system counts it."""

import platform
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from twisted_kv.blocking import Clerk
from twisted_kv.common.constants import KIB, MIB
from twisted_kv.operations.admin.local_cluster import free_ports

pytestmark = [
    pytest.mark.long,
    pytest.mark.process,
    pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators are left as they are"),
]
KEYS, VALUE = [f"user{number}" for number in range(6400)], "v" * 16 * KIB
DATA_BYTES = len(KEYS) * len(VALUE)


@contextmanager
def serving(servers, port):
    """Run a kv-node; yield a Clerk, and a function that returns a field of the node's memory."""
    endpoint = servers.start_node(f"--log-bytes-max={2 * MIB}", name="kv", port=port)
    process = servers.processes["kv"]

    def memory(field="VmRSS"):
        return KIB * int(Path(f"/proc/{process.pid}/status").read_text().partition(f"{field}:")[2].split()[0])

    with Clerk(endpoint, timeout=120) as clerk:
        clerk.put("ready", "")
        yield clerk, memory
    servers.kill("kv")


def put_all(clerk):
    for first in range(0, len(KEYS), 16):
        clerk.put_many(dict.fromkeys(KEYS[first : first + 16], VALUE))


def test_loaded_values_make_room_for_new_ones_and_deleted_ones_go_back_to_the_system(tmp_path, real_servers):
    """Every hundredth key stays, so the end of the heap is never free."""
    [port] = free_ports(1)
    with serving(real_servers, port) as (clerk, memory):
        empty = memory()
        put_all(clerk)
    with serving(real_servers, port) as (clerk, memory):
        put_all(clerk)
        assert memory("VmHWM") < empty + 1.7 * DATA_BYTES
        clerk.delete_many([key for number, key in enumerate(KEYS) if number % 100])
        deadline, file = time.monotonic() + 120, tmp_path / "kv/group/data.sqlite3"
        while memory() > empty + DATA_BYTES / 4 or file.stat().st_size > DATA_BYTES / 20:
            assert time.monotonic() < deadline
            clerk.get("ready")
