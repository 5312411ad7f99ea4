"""The tour of the code names functions that a running cluster calls, in the order in which it calls them."""

import re
import sys
from pathlib import Path
from traceback import walk_stack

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


def is_applied_by_follower(frame):
    applying = (each for each, _ in walk_stack(frame) if each.f_code.co_qualname == "Replica._apply")
    return any(not each.f_locals["self"].is_leader for each in applying)


def trace(store, operation, names):
    """Return the name and the file of each of these functions when it is called or resumed.

    Calls that the tour does not describe are left out, since any order could be found among them: the followers apply
    each command again, the leader saves it too, and every chunk of a shard is installed.
    """
    calls, leader = [], store.cluster.leader(store.gid)
    is_meant = {
        "LogStore.save": lambda variables: leader not in variables["self"]._path,
        "ShardMoves.install": lambda variables: variables["command"].last,
    }

    def note(frame, event, _):
        name = frame.f_code.co_qualname
        if event != "call" or name not in names or is_applied_by_follower(frame):
            return
        if name not in is_meant or is_meant[name](frame.f_locals):
            calls.append((name, frame.f_code.co_filename.rpartition("/twisted_kv/")[2]))

    sys.setprofile(note)
    try:
        operation(store)
    finally:
        sys.setprofile(None)
    return calls


def first_out_of_order(named, calls):
    later_calls = iter(calls)
    return next((function for function in named if function not in later_calls), None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("section", "operation", "essential"),
    [
        ("A put", Store.put, ("handle_append", "LogStore.save")),
        ("A retry", Store.retry, ("GroupWrites.admit_write", "Sessions.recall")),
        ("A get", Store.get, ("handle_heartbeat", "ClientRequests.read")),
        ("A shard move", Store.move, ("ShardMoves.freeze", "ShardMoves.install")),
    ],
)
def test_the_named_functions_are_called_in_this_order(tmp_path, section, operation, essential):
    """The order of the essential functions is also tried the other way round, which must fail."""
    named = re.findall(r"\[`([\w.]+)`\]\(\.\./\.\./twisted_kv/([\w/]+\.py)\)", SECTIONS[section])
    store = Store(tmp_path)
    calls = trace(store, operation, dict(named))
    for name in store.cluster.alive:
        store.cluster.kill(name)
    assert first_out_of_order(named, calls) is None
    first, second = map([name for name, _ in named].index, essential)
    named[first], named[second] = named[second], named[first]
    assert first_out_of_order(named, calls) is not None
