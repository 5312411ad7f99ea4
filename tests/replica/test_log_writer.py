"""What the writer of a log reports, and when. test_ready_loop.py has what a replica does then."""

import pytest
from twisted.internet.defer import succeed
from twisted.internet.task import Clock

from tests.replica.fake_parts import some_parts
from tests.replica.replica_fakes import ManualDisk, RecordingLog
from twisted_kv.consensus.types import DiskFull, Entry, Ready, SaveResumed, SaveStalled
from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.log.log_writer import SAVE_RETRY_SECONDS, STALL_SECONDS, LogWriter

READY = Ready(entries=(Entry(1, 1, (b"a",)),))


def saving():
    clock, disk, reported = Clock(), ManualDisk(), []
    writer = LogWriter(
        some_parts(RecordingLog([]), log_disk=disk, clock=clock), lambda: succeed(None), *[reported.append] * 3
    )
    writer.save(READY)
    return writer, clock, disk, reported


def test_a_disk_that_hangs_and_then_is_full_is_one_problem():
    writer, clock, disk, reported = saving()
    clock.advance(2 * STALL_SECONDS)
    writer.check()
    disk.finish(SaveRefused())
    writer.check()
    assert (reported, writer.problem) == ([SaveStalled()], DiskFull())
    clock.advance(SAVE_RETRY_SECONDS)
    disk.finish()
    assert (reported, writer.problem) == ([SaveStalled(), SaveResumed(), READY], None)


@pytest.mark.parametrize("error", [None, SaveRefused()])
def test_an_abandoned_save_is_neither_reported_nor_repeated(error):
    writer, clock, disk, reported = saving()
    writer.abandon()
    disk.finish(error)
    assert reported == clock.getDelayedCalls() == []


def test_a_large_save_may_take_longer_and_runs_in_a_thread():
    writer, clock, disk, reported = saving()
    disk.finish()
    disk.expect_delays = lambda: reported.append("thread")
    writer.save(Ready(entries=(Entry(2, 1, (bytes(8 << 20),)),)))
    clock.advance(STALL_SECONDS + 1.9)
    writer.check()
    assert writer.is_saving_much and reported == [READY, "thread"]
    clock.advance(0.2)
    writer.check()
    assert not writer.is_saving_much and reported[-1] == SaveStalled()
