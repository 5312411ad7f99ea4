"""Servers that end again and again, or whose files are damaged, and how they are replaced."""

import json
import signal
import sys
from contextlib import closing
from io import StringIO
from unittest.mock import Mock

import msgspec
import pytest
from twisted.internet.error import ProcessDone, ProcessTerminated
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from tests.support.real_hosts import RealHosts, wait_until
from tests.support.row_helpers import read_rows, write_rows
from twisted_kv.operations.hosts.processes import FAILURES_KEPT_SECONDS, REPORT_FD, _ServerProcess
from twisted_kv.replica.tasks.consistency_check import DataDiffers, _message
from twisted_kv.server.hosted import report_end
from twisted_kv.state_machine.hosts import ServerRow
from twisted_kv.storage.data_store import DataStore
from twisted_kv.storage.sqlite_file import damaged

DIFFERS = _message(Mock(copies=(), agreed=(1, 3), at=7), ())
CRASHED = ProcessTerminated(exitCode=1)


def ended(times, reason=CRASHED, words="a bug", seconds=3600, listens=True, differs=False):
    """Return a server that has run for some time and ended, so often."""
    clock = Clock()
    clock.spawnProcess = Mock()
    child = _ServerProcess(ServerRow(1, 2, 2), clock, Mock())
    child.update({"data": "", "listen": "", "compare-seconds": 3600})
    for _ in range(times):
        clock.advance(60)
        child.check(is_paused=False)
        child.childDataReceived(REPORT_FD, b"READY=1\n" * listens)
        clock.advance(seconds)
        report_end(reports := StringIO(), Mock(), Failure(DataDiffers(DIFFERS) if differs else ValueError(words)))
        child.childDataReceived(REPORT_FD, reports.getvalue().encode())
        child.childDataReceived(2, f"{words}\n".encode())
        child.processEnded(Failure(reason))
    return child


def test_a_server_is_failing_after_three_crashes_or_two_differences():
    assert [ended(times).is_failing for times in (2, 3)] == [False, True] and not ended(3)._on_differed.called
    assert [ended(times, differs=True).is_failing for times in (1, 2)] == [False, True]
    assert ended(3, ProcessTerminated(signal=signal.SIGSEGV)).is_failing and ended(1, differs=True)._on_differed.called


@pytest.mark.parametrize(
    "how",
    [
        {"reason": ProcessTerminated(signal=signal.SIGKILL)},
        {"reason": ProcessDone(0)},
        {"listens": False},
        {"seconds": FAILURES_KEPT_SECONDS},
    ],
    ids=["killed", "stopped", "its port is in use", "once a day"],
)
def test_other_ends_do_not_count(how):
    assert not ended(5, **how).is_failing


@pytest.mark.parametrize("words", [DIFFERS, str(damaged("data.sqlite", "a checksum"))])
def test_nobody_is_told_to_move_a_directory_of_a_host(words):
    error = ended(1, words=words).state.error
    assert "away" not in error and error.endswith("twisted-kv host replace group-1-2")


def test_a_server_receives_a_path_that_the_locale_cannot_decode():
    clock, options = Clock(), {"data": "d\udcc3\udca4ta", "listen": ""}
    clock.spawnProcess = Mock()
    _ServerProcess(ServerRow(1, 2, 2), clock, Mock()).update(options)
    assert json.loads(clock.spawnProcess().write.call_args.args[0]) == options


real = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has more than one address of loopback")


@real
@pytest.mark.long
@pytest.mark.process
def test_one_command_replaces_a_damaged_server(tmp_path):
    with RealHosts(tmp_path) as hosts:
        hosts.found("--replace-after", -1, count=3)
        hosts.kv("put", "greeting", "hello")
        names = hosts.settle(1, 2, 3)[2]
        hosts.kill(2)
        for name in names:
            (hosts.data(2) / name / "data.sqlite3").write_bytes(b"damaged" * 1000)
        hosts.restart(2)
        wait_until(lambda: hosts.kv("host", "list", status=None).count("host replace") == 2, "the damage is shown")
        assert "no host has a server" in hosts.kv("host", "replace", "group-9-9", status=1)
        sound = next(name for name in hosts.server_pids(3) if name.startswith("group"))
        assert "could not serve without" in hosts.kv("host", "replace", sound, status=4)
        for name in names:
            assert hosts.kv("host", "replace", name) == f"{name} is replaced.\n"
        assert hosts.settle(1, 2, 3)[2] == ["controller-4", "group-1-4"]
        hosts.kv("hash")
        assert "directory away" not in hosts.log(2)
        assert not [name for name in names if [*hosts.data(2).glob(f"{name}*")]]


@real
@pytest.mark.long
@pytest.mark.process
def test_a_member_with_other_data_on_its_disk_is_replaced_and_its_directory_is_kept(tmp_path):
    with RealHosts(tmp_path) as hosts:
        hosts.found("--replace-after", 3600, count=3, host_options=("--compare-seconds", 2, "--log-bytes-max", 500))
        for number in range(4):  # so that the first key is in a checkpoint
            hosts.kv("put", f"key-{number}", "right" * 100)
        name = hosts.settle(1, 2, 3)[2][-1]
        hosts.kill(2, signum=signal.SIGTERM)
        with closing(DataStore(str(hosts.data(2) / name / "data.sqlite3"), "FULL")) as store:
            [row] = [row for row in read_rows(store) if row.name == "key-0"]
            position, checkpoint = store.position(), store.checkpoint()
            write_rows(checkpoint, [msgspec.structs.replace(row, value=row.value.replace("right", "wrong"))])
            checkpoint.commit(*position)
        hosts.restart(2)
        wait_until((hosts.data(2) / f"{name}.kept").exists, "the directory is set aside")
        assert hosts.settle(1, 2, 3)[2][-1] == "group-1-4"
        hosts.kv("hash")
