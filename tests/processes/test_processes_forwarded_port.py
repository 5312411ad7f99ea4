"""A kv-node whose advertised address leads nowhere on the client's machine, as behind ``docker -p``."""

import pytest

from tests.support.real_processes import run_kv
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.local_cluster import free_ports


@pytest.mark.process
def test_programs_and_commands_use_the_given_address(real_servers, tmp_path):
    port, closed = free_ports(2)
    real_servers.start_node(f"--advertise=tcp:127.0.0.1:{closed}", port=port)
    given = f"tcp:127.0.0.1:{port}"
    with Clerk(given, timeout=120) as clerk:
        clerk.put("greeting", "hello")
        assert dict(clerk.items()) == {"greeting": "hello"}
    run_kv("-c", given, "status", status=0)
    run_kv("-c", given, "backup", tmp_path / "backup", status=0)
