"""Sequences of faults: the order of the steps, and their end if another fault comes between."""

from random import Random

import pytest
from twisted.internet.defer import Deferred

from twisted_kv.simulation.nemesis.fault_sequences import (
    ISOLATED_SECONDS,
    LEADER_CHANGE_SECONDS,
    REQUEST_SECONDS,
    SEQUENCE_SECONDS,
    fail_once,
    request_snapshot_of_later_term,
)
from twisted_kv.simulation.world.disk import InjectedError, SimulatedDisk
from twisted_kv.simulation.world.network import Hub
from twisted_kv.simulation.world.world import World


@pytest.fixture
def world():
    return World(1)


@pytest.mark.parametrize("which", ["fails_before", "fails_after"])
def test_only_one_piece_of_work_fails(world: World, which):
    disk, done, errors = SimulatedDisk(world.host("a"), Random(1)), [], []
    fail_once(disk, which)
    for number in range(3):
        piece: Deferred = disk.run(lambda number=number: done.append(number))
        piece.addBoth(lambda result: errors.append(getattr(result, "type", None)))
    world.run_for(1.0)
    assert errors == [InjectedError, None, None]
    assert done == ([1, 2] if which == "fails_before" else [0, 1, 2])


class Group:
    """Three members that record the faults."""

    def __init__(self, world):
        self.hub = Hub(world)
        self.alive = ["a", "b", "c"]
        self.stopped = []
        disk = SimulatedDisk(world.host("c"), Random(1))
        self.data = disk

    def disks(self, name):
        assert name == "c"
        return self.data, self.data

    def terminate(self, name):
        assert self.data.stalled
        assert self.hub.cuts == [("b", "c"), ("c", "b")]
        self.stopped.append(name)


@pytest.mark.parametrize("disturbed", [False, True])
def test_a_snapshot_of_a_later_term_is_requested(world: World, disturbed):
    group = Group(world)
    request_snapshot_of_later_term(world, group, "a", "c", ["b"], lambda: not disturbed)
    assert group.hub.cuts == [("a", "c"), ("b", "c"), ("c", "a"), ("c", "b")]
    world.run_for(SEQUENCE_SECONDS)
    assert group.stopped == ([] if disturbed else ["a"])
    assert not group.data.stalled


def test_the_member_reaches_nobody_while_it_waits_for_the_snapshot(world: World):
    """The answer to a vote request would contain the later term."""
    group = Group(world)
    request_snapshot_of_later_term(world, group, "a", "c", ["b"], lambda: True)
    world.run_for(ISOLATED_SECONDS + REQUEST_SECONDS + 0.1)
    assert group.stopped == ["a"]
    assert group.hub.is_cut("c", "a") and not group.hub.is_cut("a", "c")
    world.run_for(LEADER_CHANGE_SECONDS)
    assert not group.hub.is_cut("c", "a")


def test_the_sequence_ends_if_a_member_is_dead(world: World):
    group = Group(world)
    request_snapshot_of_later_term(world, group, "a", "c", ["b"], lambda: True)
    group.alive.remove("c")
    world.run_for(SEQUENCE_SECONDS)
    assert not group.stopped
