from typing import Any

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.task import Clock, deferLater

from twisted_kv.common.status_fields import from_plain
from twisted_kv.operations.cluster_status.poll import StatusSample, poll_status, poll_twice
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.state_machine.status import ArrivingShard

COPY = {"shard": 7, "from": 1, "total_bytes": 900}


class FakeCollector:
    """Reports a copy that grows by a hundred bytes per second; ``takes`` delays each report."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.takes = 0.0
        self.looks: list[float] = []

    async def look(self) -> ClusterReport:
        self.looks.append(self.clock.seconds())
        arriving = [{**COPY, "bytes": round(100 * self.clock.seconds())}]
        await deferLater(self.clock, self.takes)
        groups = {100: [{"endpoint": "a", "arriving": arriving}]}
        return from_plain(ClusterReport, {"controller": [], "groups": groups, "config": {}, "unreachable": []})


def arriving(sample: StatusSample) -> ArrivingShard:
    return sample.report.groups[100][0].arriving[0]


def test_reports_come_at_once_and_then_once_per_interval_until_cancelled() -> None:
    collector, shown, ended = FakeCollector(), [], []
    running = ensureDeferred(poll_status(collector.look, collector.clock, 2.0, shown.append))
    running.addErrback(ended.append)
    collector.clock.pump([0.5] * 9)
    assert collector.looks == [0.0, 2.0, 4.0]
    assert [sample.seconds for sample in shown] == [0.0, 2.0, 2.0]
    assert shown[0].before is None and shown[1].before == shown[0].report
    assert arriving(shown[2]).bytes_per_second == 100
    running.cancel()
    assert ended[0].check(CancelledError)
    collector.clock.advance(10)
    assert len(collector.looks) == 3 and collector.clock.getDelayedCalls() == []


def test_a_slow_report_is_followed_by_the_next_one_at_once() -> None:
    """Rates are computed from the real time between the reports."""
    collector, shown = FakeCollector(), []
    collector.takes = 3.0
    running = ensureDeferred(poll_status(collector.look, collector.clock, 2.0, shown.append))
    running.addErrback(lambda failure: failure.trap(CancelledError))
    collector.clock.pump([0.5] * 14)
    assert collector.looks == [0.0, 3.0, 6.0]
    assert [sample.seconds for sample in shown] == [0.0, 3.0]
    assert arriving(shown[1]).bytes_per_second == 100
    running.cancel()


def test_a_single_sample_takes_two_reports() -> None:
    collector = FakeCollector()
    found: list[Any] = []
    looking: Deferred[Any] = ensureDeferred(poll_twice(collector.look, collector.clock, 2.0))
    looking.addBoth(found.append)
    collector.clock.advance(1.9)
    assert found == [] and collector.looks == [0.0]
    collector.clock.advance(0.1)
    [sample] = found
    assert sample.seconds == 2.0
    assert arriving(sample).bytes_per_second == 100
