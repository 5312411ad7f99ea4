"""Creating a single simulated member."""

import pytest

from tests.simulation.core_harness import observed
from twisted_kv.simulation.checkers.event_coverage import Coverage
from twisted_kv.simulation.checkers.invariants import InvariantChecker
from twisted_kv.simulation.cluster.member_factory import DEFAULT_OPTIONS, MemberFactory, MemberSpec, SimulatedDirectory
from twisted_kv.simulation.nemesis.replayed_commands import ReplayedCommands
from twisted_kv.simulation.world.network import Hub
from twisted_kv.simulation.world.world import World
from twisted_kv.storage.directory import open_directory


@pytest.mark.parametrize(
    ("wire", "house", "endpoint", "announced"),
    [
        (False, 0, "peer:g7-1", "sim:g7-1"),
        (False, 2, "peer:g7-1", "sim:g7-1~2"),
        (True, 0, "tcp:g7-1:7000", "tcp:g7-1:7001"),
        (True, 2, "tcp:g7-1:7000", "tcp:g7-1:7003"),
    ],
)
def test_endpoints_of_a_member(wire, house, endpoint, announced):
    spec = MemberSpec("g7-1", 7, 1, "path", wire)
    assert (spec.endpoint, spec.client_endpoint(house)) == (endpoint, announced)


@pytest.mark.parametrize(("key", "gid", "kind"), [(7, 7, "group"), (-7, 7, "group"), (0, 0, "controller")])
def test_members_of_a_second_group_have_the_same_gid(key, gid, kind):
    spec = MemberSpec("x", key, 1, "path")
    assert (spec.gid, spec.kind) == (gid, kind)


def test_a_started_member_forms_its_group(tmp_path):
    world = World(1)
    hub, checker, torn = Hub(world), InvariantChecker(), {"g7-1"}
    echoes = ReplayedCommands(world, lambda gid, verb, command: None)
    booting = MemberFactory(world, hub, checker, Coverage(world), DEFAULT_OPTIONS, torn, echoes, lambda: ("sim:ctl-1",))
    spec = MemberSpec("g7-1", 7, 1, str(tmp_path))
    boot = booting.create(
        spec, "g7-1/1", {1: spec.endpoint}, lambda host, failure: checker.report_stopped(str(failure))
    )
    assert (boot.host.name, boot.member.replica) == ("g7-1", None)
    hub.listen(spec.endpoint, boot.host, boot.member.handlers)
    boot.member.start()
    assert world.run_until(lambda: boot.member.replica is not None and boot.member.replica.is_leader, 10)
    assert torn == set(), "it has started on the torn file"
    assert world.reached["torn write-ahead log harmless"] == 1
    boot.host.clock.stop()
    boot.directory.close()
    assert checker.violations == []


def test_closing_a_directory_closes_open_snapshots(tmp_path):
    opened = open_directory(str(tmp_path), synchronous="OFF", ballast_bytes=0)
    directory = SimulatedDirectory(opened, observed(InvariantChecker()))
    snapshot, closed = directory.data.snapshot(), []
    close, snapshot.close = snapshot.close, lambda: closed.append(True)
    directory.close()
    close()
    assert closed == [True]
    open_directory(str(tmp_path), synchronous="OFF", ballast_bytes=0).close()
