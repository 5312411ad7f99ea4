"""How the hosts measure CPU use, and when the controllers' leader counts a group's leader as busy."""

import os
from types import SimpleNamespace

import pytest

from twisted_kv.operations.hosts.load_meter import DemandMeter
from twisted_kv.operations.hosts.machine import IdleCores, ProcessCores
from twisted_kv.operations.placement.layout import HostUsage
from twisted_kv.transport.protocol import GroupLoad

PERIOD = 120
STEP = 3


class Samples:
    """Feeds a meter. Node 1 leads each group, and node 2 always uses a whole core."""

    def __init__(self):
        self.meter, self.now = DemandMeter(), 0.0
        self.owners = SimpleNamespace(num=1, shards=(1, 1), groups={1: ()})

    def run(self, seconds, cores, is_moving=False, is_copying=False, step=STEP):
        """Return the busy groups after the leaders have used this much CPU for some time."""
        gids = self.owners.groups
        usage = HostUsage(0, 2.0, tuple([each for gid in gids for each in ((gid, 1, cores), (gid, 2, 1.0))]))
        for _ in range(seconds // step):
            self.now += step
            reports = {gid: GroupLoad(1, self.owners.num, is_moving, ()) for gid in gids}
            self.meter.add(self.now, reports, {"host": usage}, self.owners, PERIOD, is_copying)
        return self.meter.demand(self.owners).busy


def test_a_leader_is_busy_after_a_whole_period_and_not_long_after_its_load_ends():
    samples = Samples()
    assert not samples.run(3 * PERIOD, 0.6)
    assert not samples.run(PERIOD - STEP, 0.8)
    assert samples.run(PERIOD // 8, 0.8) == {1} == samples.run(10 * PERIOD, 0.8) == samples.run(STEP, 0.1)
    assert not samples.run(PERIOD // 8, 0.1)


def test_a_leader_whose_load_fluctuates_around_a_high_mean_is_busy():
    samples = Samples()
    for _ in range(PERIOD // STEP):
        samples.run(STEP, 0.6)
        busy = samples.run(STEP, 0.9)
    assert busy == {1}


def test_bursts_do_not_add_up():
    samples = Samples()
    for _ in range(10):
        assert not samples.run(PERIOD // 2, 1.0) and not samples.run(PERIOD // 4, 0.1)


@pytest.mark.parametrize("work", ["is_moving", "is_copying"])
def test_moving_data_neither_counts_as_load_nor_resets_it(work):
    samples = Samples()
    assert not samples.run(PERIOD // 2, 1.0) and not samples.run(2 * PERIOD, 1.0, **{work: True})
    assert samples.run(PERIOD // 2 + STEP, 1.0)


def test_each_growth_needs_a_new_period():
    samples = Samples()
    assert samples.run(2 * PERIOD, 1.0)
    samples.owners = SimpleNamespace(num=2, shards=(1, 2), groups={1: (), 2: ()})
    assert not samples.run(0, 1.0) and not samples.run(PERIOD - STEP, 1.0)
    assert samples.run(2 * STEP, 1.0) == {1, 2}


def test_a_gap_between_samples_does_not_count():
    assert not Samples().run(3 * PERIOD, 1.0, step=PERIOD)


def test_a_process_measures_its_share_of_a_core():
    meter = ProcessCores(iter([10.0, 12.0, 12.0]).__next__, iter([5.0, 6.5, 6.5]).__next__)
    assert (meter.measure(), meter.measure()) == (0.75, 0.0)


def test_idle_cores_are_the_usable_ones_that_no_program_keeps_busy(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1}, raising=False)
    meter = IdleCores(tmp_path)
    assert meter.measure(0.5) == 1.5  # only the host's own use is known

    def measure(second, own_cores):
        times = ((100, 0, 0), (50, 25, 25), (0, 100, 0))
        lines = [f"cpu{n} {a * second} 0 0 {b * second} {c * second} 0 0 0 0 0" for n, (a, b, c) in enumerate(times)]
        (tmp_path / "proc/stat").write_text("\n".join(["cpu 1 2 3 4 5 6 7 8 0 0", *lines, "ctxt 7"]))
        return meter.measure(own_cores)

    (tmp_path / "proc").mkdir()
    assert [measure(1, 0.0), measure(2, 0.0), measure(3, 1.75), measure(4, 3.0)] == [2.0, 0.5, 0.25, 0.0]
