"""What a host measures, and what the leader of the controllers concludes about links and handovers."""

from math import inf
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock, deferLater

from tests.operations.hosts.test_host_registry import ADDRESS, OTHER, Leader
from twisted_kv.interfaces import NotSent
from twisted_kv.operations.hosts.messages import SILENT_SECONDS, TimedReport
from twisted_kv.operations.hosts.observer import HANDOVER_SECONDS, KEPT_SECONDS, PAUSES_SECONDS, Handovers
from twisted_kv.operations.hosts.timing_probes import PEAK_SAMPLES, SAMPLES, UNREACHED_SECONDS, TimingProbes
from twisted_kv.operations.placement.layout import Action, HostTimings, ObservedGroup, PlacementStep, Timing
from twisted_kv.state_machine.hosts import HostRow
from twisted_kv.state_machine.members import ServerProgress, formed_members, report_of


@pytest.fixture
def host():
    """A host with one neighbour. Tests replace ``sync`` and ``call``."""
    clock = Clock()
    host = SimpleNamespace(sync=lambda: succeed(0.001), call=lambda: deferLater(clock, 0.125, bytes))
    network = SimpleNamespace(call=lambda *_: host.call())
    probes = TimingProbes(lambda: host.sync(), lambda: {"b": "tcp:b:1"}, network, clock)

    def after(seconds):
        clock.pump([0.125] * int(8 * seconds))
        return probes.timings()

    host.after = after
    yield host
    probes.close()
    assert not clock.getDelayedCalls()


def test_a_host_that_has_just_started_is_neither_slow_nor_fast(host):
    assert host.after(2).round_trips == {"b": Timing(0, inf, 0.125)}
    assert host.after(SAMPLES) == (Timing(0.001, 0.001, 0.001), {"b": Timing(0.125, 0.125, 0.125)}, ())


def test_only_slowness_that_lasts_counts_and_is_remembered(host):
    host.after(SAMPLES)
    host.sync = lambda: succeed(0.2)
    assert host.after(SAMPLES / 2).sync == Timing(0.001, 0.2, 0.001)
    assert host.after(SAMPLES / 2).sync == Timing(0.2, 0.2, 0.2)
    host.sync = lambda: succeed(0.001)
    assert host.after(PEAK_SAMPLES / 2).sync == Timing(0.001, 0.001, 0.2)
    assert host.after(PEAK_SAMPLES).sync.peak == 0.001


def test_a_disk_that_hangs_is_slow_and_gets_no_further_probe(host):
    begun = []
    host.sync = lambda: begun.append(True) or Deferred()
    assert host.after(2 * SAMPLES).sync.low > 1 and len(begun) == 1


def test_a_neighbour_is_unreached_after_seconds_of_failures_and_no_longer_after_one_answer(host):
    host.call = lambda: fail(NotSent("no route"))
    assert host.after(SILENT_SECONDS + 1).unreached == ()
    assert host.after(UNREACHED_SECONDS).unreached == ("b",)
    host.call = lambda: succeed(b"")
    assert host.after(1).unreached == ()


def test_a_link_is_broken_only_between_hosts_that_have_both_been_running():
    leader = Leader(HostRow("a", "", ADDRESS), HostRow("b", "", OTHER))

    def links_after(seconds, *ids):
        for _ in range(int(seconds)):
            leader.clock.advance(1)
            for id in ids:
                timings = HostTimings(unreached=("b",) * (id == "a"))
                leader.observer.add_report(TimedReport(id, "", ADDRESS, "", 1, 0, (), timings=timings))
        return leader.overview().broken_links

    assert links_after(20, "a") == (), "the other host is down"
    assert links_after(2, "a", "b") == (), "it has just returned"
    assert links_after(UNREACHED_SECONDS, "a", "b") == (("kv2", "kv3"),)


STEP = PlacementStep(Action.LEAD, "", 7, 2, "b")


def led_by(node, answers=True, chosen_seconds=None):
    report = report_of(formed_members({1: "x", 2: "y"}, {}), node, (ServerProgress(3 - node, answers, 0),))
    return {7: ObservedGroup(replace(report, chosen_seconds=chosen_seconds))}


def test_the_pause_of_a_host_grows_with_each_failed_handover_and_ends_with_a_success():
    handovers, now = Handovers(), 0.0

    def hand_over(leader, seconds):
        handovers.add(now, STEP)
        handovers.check(now + 1, led_by(2))
        assert handovers.pending(led_by(1)) == {7} and not handovers.pending(led_by(2))
        handovers.check(now + seconds, led_by(leader))
        assert not handovers.pending(led_by(1))
        return next(pause for pause in range(1000) if not handovers.is_pausing(now + seconds + pause, "b"))

    for pause in (*PAUSES_SECONDS, PAUSES_SECONDS[-1]):
        assert hand_over(1, HANDOVER_SECONDS) == pause
        now += 2 * pause
    assert hand_over(2, KEPT_SECONDS) == 0
    assert hand_over(1, KEPT_SECONDS - 1) == PAUSES_SECONDS[0], "it has lost the lead again"


@pytest.mark.parametrize("groups", [led_by(1, answers=False), led_by(1, chosen_seconds=1)], ids=["stopped", "chosen"])
def test_a_host_is_not_blamed_for_what_an_administrator_does(groups):
    handovers = Handovers()
    handovers.add(0, STEP)
    handovers.check(HANDOVER_SECONDS, groups)
    assert not handovers.is_pausing(HANDOVER_SECONDS, "b") and not handovers.pending(groups)
