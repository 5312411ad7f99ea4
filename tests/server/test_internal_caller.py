"""The reads and writes that listeners make for themselves are not attributed to anonymous clients."""

from pathlib import Path

import pytest
import pytest_twisted

from tests.listeners.access.waiting_calls import WAITING, Node, until
from twisted_kv.state_machine.users import INTERNAL


@pytest.mark.slow
@pytest.mark.parametrize("call", ["BLPOP", "json-Watch"])
@pytest_twisted.ensureDeferred
async def test_listeners_work_as_the_internal_caller(tmp_path: Path, call: str) -> None:
    """The Redis listener announces its blocked clients, and the etcd listener probes for a leader."""
    node = Node(tmp_path)

    def other_users() -> set[str]:
        return {row["user"] for row in node.server._parts.members[1].meter.busiest()["users"]} - {"admin:root"}

    await node.start()
    try:
        await WAITING[call].start(node, node.root, "key")
        await until(other_users)
        assert other_users() == {INTERNAL}
    finally:
        await node.stop()
