"""The tour of the code names functions that a running cluster calls, in the order in which it calls them."""

import re
import sys
from pathlib import Path

import pytest

from twisted_kv.simulation.checkers.history import CallHistory
from twisted_kv.simulation.cluster.cluster import Cluster, ClusterOptions
from twisted_kv.simulation.runner.recovery import RecoveryPhase
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.key_shards import shard_of

pytestmark = pytest.mark.pure
TOUR = (Path(__file__).parents[2] / "docs" / "internals" / "tour.md").read_text()
SECTIONS = dict(section.split("\n", 1) for section in TOUR.split("\n## ")[1:])
GROUPS = {100: 3, 101: 3}


class Store:
    """Two groups of three with the production transport, and clients that have made their first calls."""

    def __init__(self, path):
        self.world = World(1)
        self.cluster = Cluster(self.world, str(path), ClusterOptions(1, GROUPS, wire=True))
        RecoveryPhase(self.world, self.cluster, GROUPS, CallHistory(), []).form_cluster()
        self.clerk, self.controllers = self.cluster.clerk("clerk"), self.cluster.controller_clerk("administrator")
        self.shard = shard_of("key", self.cluster.shards)
        self.gid = self.result(self.controllers.query()).shards[self.shard]
        self.put()
        self.world.run_for(0.5)

    def result(self, call):
        results = []
        call.addCallback(results.append)
        assert self.world.run_until(lambda: bool(results), 10)
        return results[0]

    def put(self):
        self.result(self.clerk.put("key", "value"))

    def retry(self):
        self.cluster.hub.cut(self.cluster.leader(self.gid), "clerk")
        self.world.clock.callLater(1.5, self.cluster.hub.heal)
        self.put()

    def get(self):
        assert self.result(self.clerk.get("key")) == "value"

    def move(self):
        self.result(self.controllers.move(self.shard, min(GROUPS.keys() - {self.gid})))
        self.world.run_for(1)
        self.get()


def trace(operation):
    """Return the name and the file of each function that is called or resumed."""
    calls = []

    def note(frame, event, _):
        if event == "call":
            calls.append((frame.f_code.co_qualname, frame.f_code.co_filename.rpartition("/twisted_kv/")[2]))

    sys.setprofile(note)
    try:
        operation()
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.parametrize(
    ("section", "operation"),
    [("A put", Store.put), ("A retry", Store.retry), ("A get", Store.get), ("The move of a shard", Store.move)],
)
def test_the_named_functions_are_called_in_this_order(tmp_path, section, operation):
    named = re.findall(r"\[`([\w.]+)`\]\(\.\./\.\./twisted_kv/([\w/]+\.py)\)", SECTIONS[section])
    store = Store(tmp_path)
    later_calls = iter(trace(lambda: operation(store)))
    for name in store.cluster.alive:
        store.cluster.kill(name)
    assert len(named) > 3
    for before, function in zip([("the start", ""), *named], named, strict=False):
        assert function in later_calls, f"{function} is not called after {before[0]}"
