"""An archiver's reports say what its folder can restore, and old changes are deleted with their backups."""

import errno
import shutil
from datetime import UTC, datetime
from pathlib import Path
from queue import SimpleQueue
from random import Random
from threading import Event, active_count
from types import SimpleNamespace

import pytest
from twisted.internet.defer import CancelledError, ensureDeferred, maybeDeferred, succeed
from twisted.internet.task import Clock

from tests.operations.admin.fake_s3 import FakeS3
from tests.support.archived_cluster import archived_cluster
from twisted_kv.errors import CommandRefused
from twisted_kv.operations.admin.backup_folders import ScheduledBackup, list_backups
from twisted_kv.operations.admin.change_feed import ChangeFeed
from twisted_kv.operations.archive.archive_runner import STORAGE_SECONDS, THREADS_MAX, ArchiveRunner, run_in_thread
from twisted_kv.operations.archive.ranges import find_ranges
from twisted_kv.operations.archive.retention import delete_old_changes
from twisted_kv.operations.archive.segments import Line, SegmentName, find_lines, line_name

pytestmark = pytest.mark.slow


class Running:
    """A runner on a machine whose own clock is a day behind."""

    def __init__(self, archived):
        self.archived, self.cluster, self.report, self.error = archived, archived.cluster, None, None
        self.path, self.clerk, clock = Path(archived.folder.location), self.cluster.clerk(), self.cluster.clock
        self.cluster.run(self.clerk.put("key", "0"))

        def make_feed(wall):
            return ChangeFeed(archived.network, clock, Random(1), self.cluster.endpoints_of(0), wall)

        times = (lambda: succeed(archived.now())), (lambda: archived.now() - 86400)
        hooks = (lambda work: maybeDeferred(self._use, work)), (lambda report: setattr(self, "report", report))
        self.runner = ArchiveRunner(make_feed, archived.folder, self.clerk.cluster, clock, Random(2), *times, *hooks)
        self.running = ensureDeferred(self.runner.run())
        archived.wait_until(lambda: self.report.coverage and self.report.coverage.line)

    def _use(self, work):
        if self.error:
            raise self.error
        return work()

    def write(self, value):
        """Return a time at which the key had the value, once that is archived."""
        self.cluster.run(self.clerk.put("key", value))
        time = self.archived.now() + 1
        self.archived.wait_until(lambda: self.report.until > time)
        return time

    def back_up(self, keep=100, interval=0):
        """Take a backup and delete old ones, as the schedule does. Return the coverage."""
        self.cluster.run(self.archived.back_up())
        folder, cluster = self.archived.folder, self.clerk.cluster
        new = max(list_backups(folder), key=lambda each: each.rank)
        backup = ScheduledBackup(folder, cluster, datetime.now(UTC))
        backup.target = new.target
        delete_old_changes(folder, cluster, backup.delete_older(new, keep, interval))
        self.runner.backups += 1
        self.archived.wait_until(lambda: self.report.backups == self.runner.backups)
        return self.report.coverage

    def cause_gap(self):
        line = self.report.line
        self.archived.end_line(SimpleNamespace(state=self.report))
        self.archived.wait_until(lambda: self.report.coverage.line not in ("", line))

    def segments(self):
        return [name for line in find_lines(self.archived.folder) for name in line.names()]


@pytest.fixture
def running(request, monkeypatch, tmp_path):
    with archived_cluster(tmp_path / "backups", groups=1, members=1, shards=2) as archived:
        if getattr(request, "param", "") == "s3":
            archived.folder = FakeS3(monkeypatch).folder
        running = Running(archived)
        yield running
        running.running.addErrback(lambda failure: failure.trap(CancelledError)).cancel()


def test_the_range_begins_with_a_backup_and_has_the_time_of_the_cluster(running):
    assert running.report.coverage.since is None
    coverage, now = running.back_up(), running.archived.now
    assert abs(coverage.since - now()) < 3 and abs(coverage.last.begun_at - now()) < 3
    running.archived.offset += 1000
    running.archived.wait_until(lambda: running.report.until > now() - 15, 90)
    assert running.report.lag_seconds < 12


def test_after_a_gap_the_earlier_range_is_reported(running):
    since, time = running.back_up().since, running.write("1")
    running.cause_gap()
    coverage = running.report.coverage
    assert coverage.since is None and coverage.earlier[0] == since and coverage.earlier[1] >= time
    assert running.back_up().since > time


@pytest.mark.parametrize("deleted", [".", "changes", "backup-*"])
def test_deleted_files_are_noticed_and_another_backup_repairs_the_archive(running, deleted):
    running.back_up()
    running.write("1")
    for path in [running.path] if deleted == "." else running.path.glob(deleted):
        shutil.rmtree(path)
    if deleted == ".":
        running.archived.wait_until(lambda: "backups" in running.report.problem)
        running.path.mkdir()
    running.write("2")
    running.archived.wait_until(lambda: running.report.coverage.since is None)
    assert running.back_up().since and not running.report.problem
    assert running.archived.values_at(running.write("3")) == {"key": "3"}


def test_a_gap_is_reported_while_the_destination_is_still_full(running):
    running.back_up()
    running.error = OSError(errno.ENOSPC, "No space left on device")
    running.archived.wait_until(lambda: running.report.problem)
    running.archived.end_line(SimpleNamespace(state=running.report))
    running.archived.wait_until(lambda: running.report.is_lost)
    running.error = None
    running.archived.wait_until(lambda: not running.report.is_lost and running.report.coverage.since is None)


def test_a_full_destination_is_reported_with_a_growing_lag(running):
    running.back_up()
    running.error = OSError(errno.ENOSPC, "No space left on device")
    running.cluster.pass_time(30)
    assert "No space left" in running.report.problem and running.report.lag_seconds > 29
    running.error = None
    assert running.archived.values_at(running.write("1")) == {"key": "1"} and not running.report.problem


@pytest.mark.parametrize("running", ["directory", "s3"], indirect=True)
def test_changes_are_deleted_with_the_last_backup_that_needs_them(running):
    foreign = Line(running.archived.folder, line_name("0" * 16, 0, 0))
    foreign.add(SegmentName(0, 0, 1.0, 1.0), b"")
    running.cause_gap()
    times = []
    for number in range(4):
        since = running.back_up(keep=2).since
        times.append(running.write(str(number)))
    [found] = find_ranges(running.archived.folder)
    assert [line.name for line in find_lines(running.archived.folder)] == [foreign.name, found.line.name]
    assert times[1] < since == found.since and min([name.last for name in found.line.names()]) >= found.bases[0].stamp
    assert [running.archived.values_at(time)["key"] for time in times[2:]] == ["2", "3"]


def test_the_newest_segment_of_the_line_is_never_deleted(running):
    running.cluster.pass_time(3)
    running.back_up(keep=1)
    assert running.segments() and running.report.coverage.since


@pytest.mark.parametrize("doubt", ["damaged", "hidden"])
def test_no_change_is_deleted_while_an_older_backup_cannot_be_read(running, doubt):
    running.back_up()
    running.write("1")
    [manifest] = running.path.glob("*/manifest.json")
    manifest.write_text("{") if doubt == "damaged" else manifest.parent.rename(running.path / "hidden")
    before = running.segments()
    running.back_up(keep=1 if doubt == "damaged" else 2)
    assert {*before} <= {*running.segments()}


def test_backups_after_gaps_do_not_displace_the_earlier_range_before_its_time(running):
    running.back_up()
    times, counts = [], []
    for number in range(5):
        if number in (0, 2):  # the lines that last longer
            running.archived.cluster.pass_time(30)
            times.append(running.write("1"))
        running.cause_gap()
        running.back_up(keep=2, interval=1000)
        counts.append(len(list_backups(running.archived.folder)))
    oldest, second, *_ = find_ranges(running.archived.folder)
    assert oldest.since < times[0] <= oldest.until < second.since < times[1] <= second.until
    assert counts == [2, 3, 4, 4, 4]
    assert any(change.new == "1" for name in oldest.line.names() for change in oldest.line.read(name).changes)
    running.archived.offset += 2000
    running.back_up(keep=2, interval=1000)
    assert len(list_backups(running.archived.folder)) == 2 and len(find_lines(running.archived.folder)) == 1


def test_only_stale_temporary_files_are_deleted(running):
    running.write("1")
    [hour] = running.path.glob("changes/*/*")
    names = ["0-1-1-1.gz.00ff00ff.unfinished", "1-999-1-1.gz.00ff00ff.unfinished", "notes.unfinished"]
    for name in names:
        (hour / name).touch()
    running.back_up()
    assert sorted([path.name for path in hour.glob("*.unfinished")]) == names[1:]


def test_storage_calls_that_hang_fail_after_their_time_limit_and_use_few_threads():
    reactor, released, returned, failures = Clock(), Event(), SimpleQueue(), []
    reactor.callFromThread = lambda *call: returned.put(call)
    before = active_count()
    for _ in range(3 * THREADS_MAX):
        run_in_thread(reactor, "s3://slow", released.wait).addErrback(failures.append)
        reactor.advance(STORAGE_SECONDS)
    added = active_count() - before
    released.set()
    assert added <= THREADS_MAX and len(failures) == 3 * THREADS_MAX
    assert all(each.check(CommandRefused) and "s3://slow has not responded" in str(each.value) for each in failures)
    for _ in range(THREADS_MAX):
        returned.get(timeout=120)
    run_in_thread(reactor, "s3://slow", lambda: "answer")
    assert returned.get(timeout=120)[1] == "answer"
