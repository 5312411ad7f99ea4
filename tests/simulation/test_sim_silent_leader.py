"""A watch that is the only call of its client finds the next leader within seconds.

A leader that hangs or is cut off closes no connection. The transport detects this by pings.
"""

from pathlib import Path
from typing import Any

import pytest

from tests.simulation.one_group import one_group


@pytest.mark.slow
@pytest.mark.parametrize("is_cut", [False, True])
def test_a_watch_does_not_wait_for_a_silent_leader(tmp_path: Path, is_cut: bool) -> None:
    with one_group(tmp_path, members=3, wire=True) as setup:
        watcher, writer = setup.clerk(), setup.clerk()
        watch = watcher.watch("{silent}/")
        received: list[Any] = []
        watch.next().addBoth(received.append)
        setup.world.run_for(5)
        leader = setup.cluster.leader(100)
        assert leader is not None and watch.started.called
        if is_cut:
            others = [name for name in setup.cluster.alive if name != leader]
            setup.cluster.hub.partition([leader], [*others, "clerk-0", "clerk-1"])
        else:
            setup.cluster.pause(leader)
        writer.put("{silent}/k", "v", timeout=30)
        assert setup.world.run_until(lambda: bool(received), 12)
        assert received[0].value == "v"
        watch.close()
