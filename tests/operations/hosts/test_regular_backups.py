"""The setting and the schedule of regular backups, and the process that takes them. run_s3_backups.py uses S3."""

import json
import sys

import pytest
from click.testing import CliRunner
from twisted.internet.defer import Deferred, succeed

from tests.operations.hosts.test_host_commands import run_with, three_hosts
from tests.operations.hosts.test_host_registry import ADDRESS, Leader
from tests.support.real_hosts import RealHosts, wait_until
from twisted_kv.cli.command_groups import cli
from twisted_kv.errors import BadRequest
from twisted_kv.operations.cluster_status.poll import StatusSample
from twisted_kv.operations.hosts.backup_schedule import LIMIT_SECONDS_MIN, TRIAL_KEPT_SECONDS, BackupOutcome
from twisted_kv.operations.hosts.overview import judge
from twisted_kv.state_machine.hosts import HostRow, HostsChange
from twisted_kv.transport.protocol import ADM_HOSTS, ANSWERS, HOSTS_REQUESTS, Busy, HostsRequest
from twisted_kv.web.console_state import state_parts


class BackingUp(Leader):
    """A leader whose backups are due every 100 s, and end when the test says so."""

    def __init__(self):
        super().__init__(HostRow("a", "", ADDRESS), take_backup=self._take)
        self.trial = lambda: succeed(BackupOutcome(""))
        self.begun, self.cancelled, self._began_at = [], 0, self.clock.seconds()
        self.ask("set", backup_target="s3://bucket/kv/", backup_seconds=100)
        self.run(0)

    def _take(self, settings, _):
        if not settings.keep:
            return self.trial()
        self.begun.append(self.clock.seconds() - self._began_at)
        self.running = Deferred(lambda _: setattr(self, "cancelled", self.cancelled + 1))
        return self.running

    def run(self, seconds, outcome=None):
        """Take a round each second, as the arranger does. Each backup ends with the outcome, if there is one."""
        for step in [0, *[1] * seconds]:
            self.clock.advance(step)
            for _ in range(2):
                header = self.machine.hosts.header
                if (after := self.schedule.advance(header, "c")) != header:
                    self.machine.hosts.apply(HostsChange(after))
                if outcome and not self.running.called:
                    self.running.callback(outcome)

    @property
    def problems(self):
        return " ".join([each.text for each in judge(self.overview()).problems if "backup" in each.text])


GOOD, FAILED = BackupOutcome("s3://bucket/kv/1"), BackupOutcome("", "access denied")


def test_the_first_backup_begins_at_once_and_the_others_at_the_interval():
    leader = BackingUp()
    leader.run(30)
    leader.run(220, GOOD)
    backups = leader.overview().backups
    assert leader.begun == [0, 100, 200] and not leader.problems
    assert (backups.target, backups.last, backups.age_seconds) == ("s3://bucket/kv", GOOD.location, 50)


def test_a_failure_is_no_backup_and_is_repeated_ever_more_slowly():
    leader = BackingUp()
    leader.run(99, GOOD)
    leader.run(301, FAILED)
    assert leader.begun == [0, 100, 110, 130, 170, 250, 350] and leader.overview().backups.age_seconds == 400
    assert "has failed: access denied" in leader.problems and "no backup has succeeded for 6 min" in leader.problems
    leader.run(50, GOOD)
    assert not leader.problems


def test_a_backup_counts_although_older_ones_cannot_be_deleted():
    leader = BackingUp()
    leader.run(99, GOOD._replace(error="older ones cannot be deleted"))
    assert leader.begun == [0] and leader.overview().backups.last and "cannot be deleted" in leader.problems


def test_a_new_leader_repeats_only_a_backup_that_was_interrupted():
    leader = BackingUp()
    leader.run(5)
    leader.schedule.stop()
    leader.run(5, GOOD)
    leader.schedule.stop()
    leader.run(95)
    assert leader.begun == [0, 5, 105] and leader.cancelled == 1


def test_a_backup_that_hangs_is_ended():
    leader = BackingUp()
    leader.run(LIMIT_SECONDS_MIN + 10)
    assert leader.cancelled == 1 and len(leader.begun) == 2 and "has not ended within 3600 s" in leader.problems


def test_a_clock_that_was_set_back_does_not_stop_the_backups():
    leader = BackingUp()
    leader.run(1, GOOD)
    leader.clock.rightNow -= 86400
    leader.run(1, GOOD)
    assert len(leader.begun) == 2


def test_only_another_target_forgets_the_last_backup():
    leader = BackingUp()
    leader.run(10, GOOD)
    assert leader.ask("set", backup_keep=2, backup_target="s3://bucket/kv").backups.last
    assert not leader.ask("set", backup_target="/mnt/backups").backups.last
    leader.run(0)
    assert leader.ask("set", backup_target="").backups is None
    leader.run(200)
    assert leader.begun == [0, 10] and leader.cancelled == 1
    assert "backup" not in next(text for _, name, text in leader.machine.hosts.rows() if name == "header")


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"backup_target": "backups"}, "absolute path"),
        ({"backup_target": "~/backups"}, "absolute path"),
        ({"backup_target": "/a\0"}, "printable"),
        ({"backup_target": "s3://id:secret@bucket"}, "put these into the environment"),
        ({"backup_target": "/a", "backup_seconds": 1}, "too short"),
        ({"backup_target": "/a", "backup_keep": 0}, "out of range"),
        ({"backup_keep": 3}, "name their place with --backup-to"),
    ],
)
def test_a_setting_that_cannot_work_is_refused(fields, reason):
    leader = BackingUp()
    leader.ask("set", backup_target="")
    with pytest.raises(BadRequest, match=reason):
        leader.ask("set", **fields)


def test_a_target_is_set_only_after_its_trial():
    leader, trials = BackingUp(), []
    leader.trial = lambda: trials.append(Deferred()) or trials[-1]

    def set_target():
        request = HOSTS_REQUESTS.encode(HostsRequest("set", backup_target="/a", replicas=5))
        return ANSWERS.decode(leader.handlers[ADM_HOSTS](request).result)

    assert [type(set_target()) for _ in range(2)] == [Busy, Busy]
    trials[0].callback(FAILED)
    assert "access denied; nothing was changed" in set_target().text
    set_target()
    trials[1].callback(FAILED)
    leader.clock.advance(TRIAL_KEPT_SECONDS + 1)
    assert isinstance(set_target(), Busy), "an outcome that nobody has waited for is outdated"
    assert (leader.overview().backups.target, leader.overview().settings.replicas) == ("s3://bucket/kv", 3)
    trials[2].callback(BackupOutcome(""))
    set_target()
    assert (leader.overview().backups.target, len(trials)) == ("/a", 3)


def test_a_target_with_a_secret_is_not_sent():
    result = CliRunner().invoke(cli, ["host", "set", "--backup-to", "s3://id:secret@bucket"])
    assert isinstance(result.exception, BadRequest)


def test_list_and_console_show_the_age(monkeypatch):
    leader = BackingUp()
    leader.run(42, GOOD)
    shown, text = three_hosts(backups=leader.overview().backups), "The last good backup, s3://bucket/kv/1, is 42 s old."
    result, report = run_with(monkeypatch, shown, "host", "list")
    report.backups = shown.backups
    assert text in result.output and text in state_parts(StatusSample(report), {}, {})["cluster"]["backups"]


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has more than one address of loopback")
def test_backups_go_on_when_the_host_that_took_them_has_died(tmp_path):
    folder = tmp_path / "mount"

    def backups():
        return json.loads(hosts.kv("status", "--json")).get("placement", {}).get("backups", {})

    with RealHosts(tmp_path) as hosts:
        hosts.found(count=3)
        hosts.kv("put", "greeting", "hello")
        setting = "host", "set", "--backup-to", folder, "--backup-every", 10, "--backup-keep", 1
        assert "create it, or mount it; nothing was changed" in hosts.kv(*setting, status=1)
        folder.mkdir()
        hosts.kv(*setting)
        wait_until(lambda: backups().get("last"), "there is a backup")
        [destination] = [number for number in (1, 2, 3) if " is complete" in hosts.log(number)][-1:]
        hosts.kill(destination)
        hosts.admin, earlier = destination % 3 + 1, {*folder.glob("backup-*")}
        hosts.kv("put", "greeting", "hello again")
        earlier |= {*folder.glob("backup-*")}
        wait_until(lambda: earlier.isdisjoint(folder.iterdir()), "a new backup has replaced the others")
        hosts.kv("host", "set", "--backup-to", "")
        hosts.kv("delete", "greeting")
        hosts.kv("restore", folder)
        assert hosts.kv("get", "greeting") == "hello again"
