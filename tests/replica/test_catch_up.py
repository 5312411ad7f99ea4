"""The log is kept for a member that catches up from a snapshot, within a bound at which writes are slowed down."""

from math import inf

import pytest
from twisted.internet.task import Clock

from tests.replica.fake_parts import some_parts
from twisted_kv.common.constants import MIB
from twisted_kv.consensus.types import PeerStatus
from twisted_kv.errors import Overloaded
from twisted_kv.replica.log.catch_up import BYTES_PER_SECOND_MIN, KEPT_TIMES, SLOWED_FROM, CatchUpThrottle
from twisted_kv.replica.log.retention import (
    ADVANCING_SECONDS,
    GIVEN_UP_FROM,
    INSTALLED_BYTES_PER_SECOND,
    LATE_BUDGET_BYTES_MIN,
    LATE_SECONDS,
    STALLED_SECONDS,
    LogRetention,
    SentChunk,
)

LOG = 10 * MIB
SNAPSHOT = 100


class Leader:
    """Node 2 fetches the snapshot at index SNAPSHOT, and node 3 is dead. Each write is an entry."""

    def __init__(self, log_bytes_max=LOG):
        self.clock, self.index, self.matched, self.answers = Clock(), SNAPSHOT, 0, True
        parts = some_parts(clock=self.clock, log_bytes_max=log_bytes_max)
        self.retention = LogRetention(parts, self.peers)
        self.throttle = CatchUpThrottle(parts, self.retention)
        self.retention.on_checkpoint(SNAPSHOT)
        self.send(0.0)

    def peers(self):
        return PeerStatus(2, self.matched, True, self.answers), PeerStatus(3, 0, True, False)

    def needed_after(self):
        self.retention.update()
        return self.retention.needed_after()

    def send(self, share, size=0, snapshot=1, node=2):
        self.retention.on_sent(SentChunk(node, snapshot, SNAPSHOT, size, share))

    def write(self, size):
        """Return whether it was accepted."""
        try:
            self.throttle.throttle_write(size)
        except Overloaded:
            return False
        self.index += 1
        self.retention.applied_bytes += size
        if self.retention.applied_bytes % LOG < size:
            self.retention.on_checkpoint(self.index)
        return True

    def write_for(self, seconds, size):
        """Write as much as is accepted, up to 100 times a second; return the bytes."""
        written = 0
        for _ in range(round(100 * seconds)):
            self.clock.advance(0.01)
            written += size * self.write(size)
        return written


def test_the_log_is_kept_until_the_receiver_has_reached_the_newest_checkpoint():
    leader = Leader()
    assert leader.write_for(0.2, MIB) == SLOWED_FROM * LOG and leader.needed_after() == SNAPSHOT
    leader.send(1.0)
    for leader.matched in (SNAPSHOT, SNAPSHOT + 15):
        assert leader.needed_after() == leader.matched
    leader.matched = SNAPSHOT + 20
    assert leader.needed_after() == inf and leader.write_for(1, MIB) == 100 * MIB


def test_writes_are_slowed_down_so_that_the_log_lasts_for_transfer_and_installation():
    leader, written = Leader(), []
    for second in range(1, 61):
        written.append(leader.write_for(1, MIB // 16) + leader.write(4096) * 4096)
        if second <= 30:
            leader.send(second / 30, 10 * MIB)
        else:
            leader.answers = False
    assert min(written) > 2 * BYTES_PER_SECOND_MIN and SLOWED_FROM * LOG < sum(written) < KEPT_TIMES * LOG
    assert leader.needed_after() == SNAPSHOT


def test_writes_stay_slowed_down_when_the_lag_falls_below_the_starting_point():
    leader = Leader()
    for _ in range(SLOWED_FROM):
        assert leader.write(LOG)
    leader.send(1.0)
    assert leader.write_for(0.3, MIB) < 30 * MIB
    leader.matched = SNAPSHOT + 1
    assert leader.write_for(0.03, MIB) < 3 * MIB and leader.needed_after() == leader.matched


def test_small_writes_do_not_wait_for_large_ones_but_are_limited_too():
    leader = Leader()
    leader.clock.advance(10)
    leader.send(0.001)
    leader.write_for(0.3, MIB)
    assert not leader.write(MIB)
    assert leader.write_for(4, 200) == 400 * 200
    leader.send(0.002)
    assert leader.write_for(4.9, 4000) == pytest.approx(5 * BYTES_PER_SECOND_MIN, rel=0.1)


def test_a_receiver_that_stands_still_slows_writes_only_for_a_moment():
    leader = Leader()
    leader.send(0.1)
    assert leader.write_for(0.3, MIB) < 30 * MIB
    leader.clock.advance(ADVANCING_SECONDS)
    assert leader.write_for(0.1, MIB) == 10 * MIB and leader.needed_after() == SNAPSHOT


def test_a_receiver_that_begins_again_slows_writes_only_when_it_gets_further():
    """Its disk may be full."""
    leader = Leader()
    leader.retention.give_up()
    leader.send(0.5)
    leader.send(0.5, snapshot=2)
    assert leader.write_for(0.3, MIB) == 30 * MIB
    leader.send(0.6, snapshot=2)
    assert leader.write_for(0.1, MIB) < 10 * MIB


def test_a_receiver_that_has_died_slows_nothing_down_and_the_log_stays_bounded():
    leader = Leader()
    leader.answers = False
    assert leader.write_for(0.5, MIB) == GIVEN_UP_FROM * LOG and leader.needed_after() == SNAPSHOT
    leader.write(1)
    assert leader.needed_after() == inf


@pytest.mark.parametrize(("share", "seconds"), [(0.5, STALLED_SECONDS), (1.0, STALLED_SECONDS + 10)])
def test_nothing_is_kept_without_progress(share, seconds):
    leader = Leader()
    leader.send(share, 10 * INSTALLED_BYTES_PER_SECOND)
    leader.clock.advance(seconds)
    assert leader.needed_after() == SNAPSHOT
    leader.clock.advance(1)
    assert leader.needed_after() == inf


def test_nothing_is_kept_for_a_snapshot_whose_following_entries_are_deleted():
    leader = Leader()
    leader.write(LOG)
    leader.retention.give_up()
    leader.retention.on_compacted(SNAPSHOT + 1)
    leader.send(0.5)
    assert leader.needed_after() == inf


def outrun_leader(answers=True):
    """Return a leader with a tiny log, whose writes have outrun every snapshot of node 2 for LATE_SECONDS."""
    leader = Leader(log_bytes_max=1000)
    leader.retention.on_compacted(SNAPSHOT)
    leader.answers = answers
    for snapshot in range(int(LATE_SECONDS)):
        leader.send(0.5, snapshot=snapshot)
        leader.write_for(0.99, 1000)
        assert leader.needed_after() == inf
    leader.answers = True
    return leader


def needed_after_next_transfer(leader):
    leader.clock.advance(1)
    leader.send(0.5, snapshot=99)
    leader.write_for(1, 1000)
    return leader.needed_after()


@pytest.mark.parametrize("answers", [True, False], ids=["answers", "silent while it installs"])
def test_a_tiny_log_is_exceeded_within_a_bound_for_a_member_that_writes_keep_outrunning(answers):
    leader = outrun_leader(answers)
    assert needed_after_next_transfer(leader) == SNAPSHOT
    assert leader.write(GIVEN_UP_FROM * LATE_BUDGET_BYTES_MIN) and leader.needed_after() == inf


def test_a_member_that_has_caught_up_loses_the_larger_budget():
    leader = outrun_leader()
    leader.matched = leader.index
    assert leader.needed_after() == inf
    leader.matched = 0
    assert needed_after_next_transfer(leader) == inf


def test_a_full_disk_ends_the_larger_budget():
    leader = outrun_leader()
    leader.retention.give_up()
    assert needed_after_next_transfer(leader) == inf


def test_a_distant_member_that_never_reaches_the_latest_checkpoint_stops_slowing_writes():
    leader = outrun_leader()
    leader.clock.advance(1)
    leader.send(1.0, snapshot=99)
    assert leader.write(SLOWED_FROM * LATE_BUDGET_BYTES_MIN + 1)
    indexes, accepted = [], []
    for _ in range(2000):
        leader.clock.advance(0.1)
        accepted.append([leader.write(4000) for _ in range(5)])
        leader.retention.on_checkpoint(leader.index)
        indexes.append(leader.index)
        leader.matched = indexes[-3] if len(indexes) > 50 else SNAPSHOT
    assert not all(map(all, accepted[:50])) and all(map(all, accepted[60:]))
    assert leader.needed_after() == leader.matched < leader.index
