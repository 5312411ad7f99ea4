"""Faults at crash points affect the first member that reaches one."""

from tests.simulation.fault_target import FakeCluster
from twisted_kv.simulation.nemesis.crash_points import (
    CRASH_POINTS,
    ELECTION_POINTS,
    EPOCH_POINTS,
    LOG_POINTS,
    MIGRATION_POINTS,
    SNAPSHOT_POINTS,
    tag_of,
)
from twisted_kv.simulation.nemesis.nemesis import Nemesis
from twisted_kv.simulation.nemesis.plans import Plan
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Configure, Open, Write
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.move_commands import Drop, Dropped, Freeze, Install
from twisted_kv.state_machine.rows import BEGINNING


def test_every_crash_point_belongs_to_one_fault():
    points = (*ELECTION_POINTS, *LOG_POINTS, *SNAPSHOT_POINTS, *MIGRATION_POINTS, *EPOCH_POINTS)
    assert len(CRASH_POINTS) == len(set(CRASH_POINTS))
    assert sorted(points) == sorted(set(points))
    assert set(points) == set(CRASH_POINTS)


def test_commands_are_recognized_by_their_tag():
    """This depends on the format of the codec."""
    commands = {
        b"c": Configure("x", Configuration(), True),
        b"i": Install(1, 2, 3, (), BEGINNING, True, True, 0),
        b"f": Freeze(1, 2),
        b"d": Drop(1, 2),
        b"p": Dropped(1, 2),
        b"w": Write(()),
        b"o": Open((), b""),
    }
    for tag, command in commands.items():
        assert tag_of(GROUP_COMMANDS.encode(command)) == tag


def test_a_member_is_killed_once_and_only_at_the_chosen_points():
    world = World(1)
    cluster = FakeCluster(world)
    nemesis = Nemesis(world, cluster, Plan("x", {"kill_at_log_write": 1.0}))
    nemesis.kill_at_log_write()
    assert cluster.on_crash_point == nemesis.reach_crash_point
    for point in CRASH_POINTS:
        if point not in LOG_POINTS:
            nemesis.reach_crash_point(point, "a1")
    assert not cluster.dead
    for point in LOG_POINTS * 2:
        nemesis.reach_crash_point(point, "a2")
        nemesis.reach_crash_point(point, "a3")
    assert cluster.dead == ["a2"]
    world.run_for(3)
    assert not cluster.dead


def test_no_member_is_killed_after_calm():
    world = World(1)
    cluster = FakeCluster(world)
    nemesis = Nemesis(world, cluster, Plan("x", {"kill_at_migration": 1.0}))
    nemesis.kill_at_migration()
    nemesis.calm()
    for point in CRASH_POINTS:
        nemesis.reach_crash_point(point, "a1")
    assert not cluster.dead


def test_the_next_leader_of_a_source_is_cut_off_from_its_group():
    """It may have applied less of the log than the leader that began to send the shard."""
    world = World(1)
    cluster = FakeCluster(world)
    nemesis = Nemesis(world, cluster, Plan("x", lasting_seconds=(0.5, 0.5)))
    nemesis.kill_at_shard_copy()
    nemesis.reach_crash_point("give walk", "a1")
    assert cluster.hub.is_cut("a1", "a2") and not cluster.hub.is_cut("a1", "b1")
    world.run_for(0.21)
    assert cluster.dead == ["a1"]
    nemesis.reach_crash_point("before lead", "b1")
    assert not cluster.hub.is_cut("b1", "b2")
    nemesis.reach_crash_point("before lead", "a2")
    assert cluster.hub.is_cut("a2", "a3") and not cluster.hub.is_cut("a2", "b1")
    world.run_for(0.6)
    assert cluster.is_healthy()
    nemesis.reach_crash_point("before lead", "a2")
    assert cluster.is_healthy()
