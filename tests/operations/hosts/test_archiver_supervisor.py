"""The schedule keeps one archiver running, and takes a full backup whenever its line has no base."""

from itertools import pairwise
from types import SimpleNamespace

import msgspec
import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from twisted_kv.errors import BadRequest
from twisted_kv.operations.archive.reports import ArchiverReport, FolderCoverage
from twisted_kv.operations.cluster_status.reported_backups import REPORT_BACKUPS, ReportedBackups
from twisted_kv.operations.cluster_status.scheduled_backups import backup_problems, range_lines
from twisted_kv.operations.hosts.archiver_supervisor import SILENT_SECONDS, STALLED_SECONDS, START_SECONDS
from twisted_kv.operations.hosts.backup_schedule import BackupOutcome
from twisted_kv.operations.hosts.local_backups import LocalBackups
from twisted_kv.state_machine.hosts import BackupSettings, LastBackup

DAY = 86400


class Node:
    """A schedule whose processes are played by the test. ``since`` and ``last`` are what the folder has."""

    def __init__(self, target="/a", line_file=None):
        self.clock, self.archivers, self.ended_lines, self.begun = Clock(), [], [], []
        self.line, self.since, self.last, self.report = "first", None, None, {}
        self.is_reporting = self.gives_base = True
        self._running = None
        settings = BackupSettings(target) if target else None
        self.backups = LocalBackups(settings, self, lambda: "c", self.clock, self.clock.seconds, line_file)

    def take(self, settings, cluster):
        self.begun.append(self.clock.seconds())
        self._running = Deferred()
        return self._running

    def start_archiver(self, target, cluster, on_report, on_ended):
        archiver = SimpleNamespace(on_report=on_report, on_ended=on_ended, is_alive=True, backups=0, heard=0)
        archiver.kill = lambda: setattr(archiver, "is_alive", False)
        archiver.backup_ended = lambda count: setattr(archiver, "heard", count)
        archiver.coverage, archiver.started_at = None, self.clock.seconds()
        assert not any(each.is_alive for each in self.archivers)
        self.archivers.append(archiver)
        return archiver

    def end_line(self, line, cluster):
        self.ended_lines.append(line)

    def run(self, seconds):
        """Each backup takes a second, and an archiver reports it a second later."""
        for _ in range(int(seconds)):
            self.clock.pump([0.5, 0.5])
            if self.is_reporting and (archiver := self.archivers and self.archivers[-1]) and archiver.is_alive:
                fields = {"until": self.clock.seconds() - 2, "lag_seconds": 2.0} if self.line else {}
                found = {"coverage": archiver.coverage, "backups": archiver.backups}
                archiver.on_report(ArchiverReport(self.line, **fields | found | self.report))
                archiver.coverage, archiver.backups = (
                    FolderCoverage(self.line, self.since, None, self.last),
                    archiver.heard,
                )
            if self._running is not None and not self._running.called:
                self.since = self.since or (self.clock.seconds() if self.gives_base and self.line else None)
                self._running.callback(BackupOutcome("/a/backup"))

    @property
    def problems(self):
        return [(each.severity, each.text) for each in backup_problems(self.backups.status())]


def test_the_first_backup_waits_for_the_line_and_is_the_only_one():
    node = Node()
    node.line = ""
    node.run(10)
    assert not node.begun
    node.line = "first"
    for _ in range(100):
        node.run(1)
        assert not node.problems
    assert len(node.begun) == len(node.archivers) == 1
    assert range_lines(node.backups.status().archive) == [
        "Any time from 1970-01-01T00:00:13Z to 1970-01-01T00:01:48Z (2 s ago) can be restored."
    ]


def test_backups_are_taken_even_if_the_archiver_never_reports():
    node = Node()
    node.is_reporting = False
    node.run(START_SECONDS + 1)
    assert len(node.begun) == 1


def test_a_restart_takes_no_backup_before_it_is_due():
    node = Node()
    node.since, node.last = 1.0, LastBackup("/a/old", 100 - DAY)
    node.run(110)
    assert node.begun == [100]


def test_a_gap_is_a_problem_until_a_backup_has_closed_it():
    node = Node()
    node.run(10)
    node.report = {"is_lost": True}
    node.run(20)
    assert "has a gap" in node.problems[0][1] and len(node.begun) == 1, "a backup is of no use before the next line"
    node.line, node.since, node.report = "second", None, {}
    node.run(2)
    assert "has a gap" in node.problems[0][1]
    node.run(100)
    assert len(node.begun) == 2 and not node.problems


def test_backups_that_do_not_become_a_base_are_repeated_ever_more_slowly():
    node = Node()
    node.gives_base = False
    node.run(200)
    assert [int(later - earlier) for earlier, later in pairwise(node.begun)][1:] == [10, 20, 40, 80]


def test_older_servers_get_only_full_backups_until_their_upgrade():
    node = Node()
    node.line, node.report = "", {"problem": "a group is old", "is_refused": True}
    node.run(100)
    assert node.begun[0] < 5 and node.problems == [("notice", "only full backups are taken, because a group is old")]
    node.line, node.report = "first", {}
    node.run(10)
    assert len(node.begun) == 2 and not node.problems


def test_an_archiver_that_keeps_dying_is_restarted_ever_more_slowly():
    node = Node()
    node.is_reporting = False
    for _ in range(100):
        node.run(1)
        if (archiver := node.archivers[-1]).is_alive:
            archiver.kill()
            archiver.on_ended("signal 9")
    assert [int(b.started_at - a.started_at) for a, b in pairwise(node.archivers)] == [1, 2, 4, 8, 16, 30, 30]
    assert "the archiver has stopped: signal 9" in node.problems[0][1]
    node.is_reporting = True
    node.run(60)
    assert not node.problems


def test_an_archiver_that_hangs_or_stores_nothing_is_replaced():
    node = Node()
    node.run(10)
    node.is_reporting = False
    node.run(SILENT_SECONDS + 2)
    assert len(node.archivers) == 2
    node.is_reporting, node.report = True, {"until": 5.0, "lag_seconds": 61.0}
    node.run(STALLED_SECONDS - 5)
    assert len(node.archivers) == 2 and node.problems == [("degraded", "no changes have been archived for 61 s")]
    node.run(10)
    assert len(node.archivers) == 3 and not node.ended_lines


@pytest.mark.parametrize(("target", "ended"), [("/a", []), ("/b", ["first"]), ("", ["first"])])
def test_a_node_ends_its_line_if_it_starts_with_another_target(tmp_path, target, ended):
    node = Node(line_file=tmp_path / "line")
    node.run(5)
    node.backups.close()
    assert not node.ended_lines and not node.archivers[0].is_alive and not node.clock.getDelayedCalls()
    node = Node(target, tmp_path / "line")
    node.line = "second"
    node.run(5)
    assert node.ended_lines == ended and (tmp_path / "line").exists() == bool(target)


def test_the_lag_of_a_command_that_no_longer_reports_keeps_growing():
    node = Node()
    node.run(10)
    reported = ReportedBackups(node.clock.seconds)
    report = reported.functions[REPORT_BACKUPS]
    report(msgspec.json.encode(node.backups.status()).decode())
    node.run(100)
    assert reported.status().archive.lag_seconds == 102
    for wrong in (5, "{}", "[" * 20_000):
        with pytest.raises(BadRequest):
            report(wrong)
    report("null")
    assert reported.status() is None
