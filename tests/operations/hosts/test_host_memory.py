"""The free memory that a host reports agrees with the limits that it gives to its members."""

from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.process_memory import can_hold, capacity_of, limit_for
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.operations.hosts.processes import CHECK_SECONDS, ChildProcesses
from twisted_kv.operations.placement.layout import SERVER_BYTES
from twisted_kv.state_machine.hosts import HostAddress, HostRow

LIMIT_BYTES = 4096 * MIB


def member_with(need_bytes):
    return SimpleNamespace(claim_bytes=limit_for(need_bytes), pid=need_bytes, cores=0.0, check=lambda _: None)


@pytest.mark.parametrize("is_pooled", [False, True])
def test_a_new_member_gets_the_memory_that_its_host_has_reported_as_free(tmp_path, is_pooled):
    """The first member has handed over most of its shards, but its process has kept their memory."""
    clock, need, resident = Clock(), 600 * MIB, 2000 * MIB
    host = ChildProcesses(HostDirectory(tmp_path), None, clock)
    host._memory = SimpleNamespace(
        shared_limit=lambda: LIMIT_BYTES,
        limit_and_free=lambda: (LIMIT_BYTES, LIMIT_BYTES - resident),
        private_bytes=lambda pid: resident if pid == str(need) else 0,
    )
    row = HostRow("a", "", HostAddress("tcp", "kv1", 7000)).with_server(1, 1, "raft")
    host._children[row.servers[0].name] = member_with(need)
    clock.advance(CHECK_SECONDS)
    host.memory_share(row.servers[0], row, is_pooled)
    size = host.free_bytes()[0] - SERVER_BYTES

    row = row.with_server(2, 1, "raft")
    host._children[row.servers[1].name] = member_with(size)
    limits = [host.memory_share(row.servers[1], row, is_pooled) for _ in range(20)]
    assert size > need and can_hold(capacity_of(limits[-1]), size)
