"""``Replica`` processes each Ready in one order: send early messages, save, send, apply, answer, advance."""

import sqlite3

import pytest
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import Clock

from tests.replica.fake_parts import some_parts
from tests.replica.replica_fakes import (
    LEADING,
    ManualDisk,
    RecordingListener,
    RecordingLog,
    RecordingMachine,
    RecordingMessenger,
    ScriptedCore,
    one_iteration,
    turn,
)
from twisted_kv.consensus.types import (
    DiskFull,
    Entry,
    HardState,
    NotLeader,
    ReadIndex,
    Ready,
    Role,
    SaveResumed,
    SaveStalled,
    SnapshotSource,
    SoftState,
)
from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.log.log_writer import STALL_SECONDS
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten, ReadAbandoned
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import SetMembers
from twisted_kv.state_machine.members import Members, formed_members
from twisted_kv.state_machine.slices import SLICE_WORK


class Env:
    def __init__(self):
        self.events = []
        self.clock = Clock()
        self.core = ScriptedCore()
        self.disk = ManualDisk()
        self.machine = RecordingMachine()
        self.listener = RecordingListener(self.events)
        self.counts = Stats()
        log = RecordingLog(self.events)
        parts = some_parts(log, machine=self.machine, log_disk=self.disk, clock=self.clock, stats=self.counts)
        self.replica = Replica(parts, self.core, RecordingMessenger(self.events), 0, self.listener, throttles=())

    def lead(self):
        self.core.readys.append(LEADING)
        self.replica.wake()
        turn(self.clock)
        self.events.clear()

    def failure_of(self, waiting):
        seen = []
        waiting.addErrback(seen.append)
        return seen[0]


@pytest.fixture
def env():
    return Env()


def test_a_ready_is_processed_in_order(env):
    """Scenario 2: nothing that depends on a save is sent, applied or answered before it."""
    entry = Entry(1, 1, (b"c",))
    env.core.readys.append(Ready(entries=(entry,), early=("append",), messages=("ack",), committed=(entry,)))
    env.replica.wake()
    turn(env.clock)
    assert env.events == [("sent", "append")]
    assert env.core.advanced == []
    env.disk.finish()
    assert env.events == [("sent", "append"), ("saved", (1,)), ("sent", "ack"), ("applied", (1,))]
    assert len(env.core.advanced) == 1


@pytest.mark.parametrize(
    ("other", "is_first"), [({}, True), ({"cut": 2}, False), ({"hard_state": HardState(2, 0)}, False)]
)
def test_saved_entries_are_applied_before_later_ones_are_saved(env, other, is_first):
    env.lead()
    env.core.advanced.clear()
    env.core.readys.append(Ready(entries=(Entry(2, 1, (b"d",)),), committed=(Entry(1, 1, (b"c",)),), **other))
    env.replica.wake()
    turn(env.clock)
    assert env.events == [("applied", (1,))] * is_first and env.core.advanced == []
    env.disk.finish()
    assert env.events.count(("applied", (1,))) == len(env.core.advanced) == 1


def test_a_follower_acknowledges_entries_before_it_applies_earlier_ones(env):
    env.core.readys.append(Ready(entries=(Entry(2, 1, (b"d",)),), messages=("ack",), committed=(Entry(1, 1, (b"c",)),)))
    env.replica.wake()
    turn(env.clock)
    env.disk.finish()
    assert env.events == [("saved", (2,)), ("sent", "ack"), ("applied", (1,))]


def test_a_ready_waits_for_the_previous_save(env):
    env.core.readys.extend([Ready(hard_state=HardState(1, 1)), Ready(early=("later",))])
    env.replica.wake()
    turn(env.clock)
    env.replica.wake()
    turn(env.clock)
    assert env.events == []
    env.disk.finish()
    turn(env.clock)
    assert ("sent", "later") in env.events


def test_requests_of_one_turn_are_processed_together(env):
    """They are passed to the core first, then the loop runs once."""
    env.lead()
    env.replica.submit(b"a")
    env.replica.submit(b"b")
    env.replica.receive(b"m")
    assert len([call for call in env.clock.getDelayedCalls() if call.getTime() == 0]) == 1


def test_commands_are_answered_when_they_are_applied(env):
    env.lead()
    answers = [env.replica.submit(b"a"), env.replica.submit(b"b")]
    env.core.readys.append(Ready(committed=(Entry(1, 1, (b"a", b"b")),)))
    turn(env.clock)
    assert [answer.result for answer in answers] == [b"did a", b"did b"]


def test_requests_fail_when_leadership_is_lost(env):
    """Hazards 15, 22; scenario 18: the outcome of a command is then unknown."""
    env.lead()
    written, read = env.replica.submit(b"a"), env.replica.read("q")
    env.core.readys.append(Ready(soft_state=SoftState(Role.FOLLOWER, 2, 3)))
    turn(env.clock)
    assert env.failure_of(written).check(LeadershipLost)
    assert env.failure_of(read).check(ReadAbandoned)
    assert not env.replica.is_leader


def test_an_overwritten_command_fails(env):
    """Another entry was committed at its index; the result of that entry is not its answer."""
    env.lead()
    waiting = env.replica.submit(b"a")
    env.core.readys.append(Ready(committed=(Entry(1, 9, (b"other",)),)))
    turn(env.clock)
    assert env.failure_of(waiting).check(Overwritten)


@pytest.mark.parametrize(
    "obstacle",
    [
        lambda env: setattr(env.core, "lone_index", None),
        lambda env: setattr(env.core, "lone_index", 1),
        lambda env: env.replica.run(iter([SLICE_WORK] * 3)),
        lambda env: env.replica.begin_replacing(),
        lambda env: env.replica.stop(),
        lambda env: ensureDeferred(env.replica.end_epoch()),
    ],
    ids=["other voters", "an entry is not applied", "long work", "a snapshot", "stopped", "other members"],
)
def test_the_only_voter_reads_at_once_unless_it_must_wait(env, obstacle):
    env.lead()
    env.core.lone_index = 0
    assert env.replica.read_at_once("q") == ("q", 0) and env.counts.reads == 1
    obstacle(env)
    assert env.replica.read_at_once("q") is None


def test_a_read_waits_until_its_index_is_applied(env):
    env.lead()
    answer = env.replica.read("q")
    env.core.readys.append(Ready(reads=(ReadIndex(1, 1),)))
    turn(env.clock)
    assert not answer.called
    env.core.readys.append(Ready(committed=(Entry(1, 1, (b"a",)),)))
    env.replica.wake()
    turn(env.clock)
    assert answer.result == ("q", 1)


def test_the_answer_to_a_read_may_cancel_another_one(env):
    env.lead()
    first, second = env.replica.read("first"), env.replica.read("second")
    second.addErrback(lambda _: None)
    first.addCallback(lambda _: second.cancel())
    env.core.readys.append(Ready(reads=(ReadIndex(1, 0), ReadIndex(2, 0))))
    turn(env.clock)
    assert first.called and env.replica.is_leader
    assert env.counts.reads == 1


def test_a_follower_reads_when_it_has_applied_the_index_of_the_leader(env):
    answer, abandoned = env.replica.read_at(1, "q"), env.replica.read_at(1, "other")
    abandoned.cancel()
    abandoned.addErrback(lambda _: None)
    assert env.replica.reads_waiting == 1 and not answer.called
    env.core.readys.append(Ready(committed=(Entry(1, 1, (b"a",)),)))
    env.replica.wake()
    turn(env.clock)
    assert answer.result == ("q", 1)
    assert env.replica.read_at(1, "q").result == ("q", 1)
    assert env.counts.reads == 2


def test_a_follower_does_not_read_while_its_state_is_replaced(env):
    env.replica.begin_replacing()
    with pytest.raises(NotLeader):
        env.replica.read_at(0, "q")


def test_commands_reads_and_saves_are_counted(env):
    env.lead()
    counts = env.counts
    for command in (b"a", b"b"):
        env.replica.submit(command).addErrback(lambda _: None)
    env.replica.read("q")
    assert (env.replica.commands_waiting, env.replica.reads_waiting) == (2, 1)
    entry = Entry(1, 1, (b"a", b"b"))
    env.core.readys.append(Ready(entries=(entry,), committed=(entry,), reads=(ReadIndex(1, 1),)))
    turn(env.clock)
    env.clock.advance(0.003)
    env.disk.finish()
    assert (counts.proposed, counts.applied, counts.reads) == (2, 2, 1)
    assert (counts.saves.sum, sum(counts.saves.counts), sum(counts.applies.counts)) == (0.003, 1, 1)
    assert (env.replica.commands_waiting, env.replica.reads_waiting) == (0, 0)


def test_failed_commands_are_counted(env):
    env.lead()
    for command in (b"a", b"b"):
        env.replica.submit(command).addErrback(lambda _: None)
    env.core.readys.append(Ready(committed=(Entry(1, 9, (b"other",)),)))
    env.core.readys.append(Ready(soft_state=SoftState(Role.FOLLOWER, 2, 3)))
    turn(env.clock)
    assert (env.counts.overwritten, env.counts.abandoned) == (1, 1)


def test_elections_and_leader_changes_are_counted(env):
    """A leader counts again after a time without a leader, but not when only its term changes."""
    for role, term, leader in (
        (Role.FOLLOWER, 1, 2),
        (Role.FOLLOWER, 2, 2),
        (Role.CANDIDATE, 2, 0),
        (Role.CANDIDATE, 3, 0),
        (Role.FOLLOWER, 3, 2),
    ):
        env.core.readys.append(Ready(soft_state=SoftState(role, term, leader)))
    env.replica.wake()
    turn(env.clock)
    assert (env.counts.elections, env.counts.leader_changes) == (1, 2)


@pytest.mark.parametrize("error", [sqlite3.OperationalError("disk I/O error"), OSError(5, "EIO")])
def test_after_a_failed_save_nothing_is_sent(env, error, logged_errors):
    """It is unknown what is on disk, so the replica stops."""
    env.lead()
    waiting = env.replica.submit(b"a")
    env.core.readys.append(Ready(entries=(Entry(1, 1, (b"a",)),), messages=("ack",), committed=()))
    turn(env.clock)
    env.disk.finish(error)
    assert env.listener.failure.value is error
    logged_errors.clear()
    assert ("sent", "ack") not in env.events
    assert env.failure_of(waiting).check(LeadershipLost)
    with pytest.raises(NotLeader):
        env.replica.submit(b"b")
    env.clock.advance(10)
    assert env.core.ticks == 0


def test_a_full_disk_ends_leadership_until_it_has_space(env):
    """Then the same Ready is saved again."""
    env.lead()
    env.replica.start()
    env.core.readys.append(Ready(entries=(Entry(1, 1, (b"a",)),), messages=("ack",)))
    env.replica.wake()
    turn(env.clock)
    env.disk.finish(SaveRefused())
    assert DiskFull() in env.core.stepped
    assert not env.replica.is_leader
    assert (env.replica.disk_full, env.replica.disk_stalled) == (True, True)
    env.clock.advance(1)
    env.disk.finish()
    assert SaveResumed() in env.core.stepped
    assert ("sent", "ack") in env.events
    assert (env.replica.disk_full, env.replica.disk_stalled) == (False, False)


def test_a_leader_with_a_hung_disk_steps_down(env):
    """A disk is taken for hung when a save takes longer than an election timeout."""
    env.lead()
    env.replica.start()
    waiting = env.replica.submit(b"a")
    env.core.readys.append(Ready(entries=(Entry(1, 1, (b"a",)),)))
    turn(env.clock)
    env.clock.pump([0.05] * int(STALL_SECONDS / 0.05 + 3))
    assert SaveStalled() in env.core.stepped
    assert env.failure_of(waiting).check(LeadershipLost)
    env.disk.finish()
    assert SaveResumed() in env.core.stepped


@pytest.mark.parametrize("end", ["stop", "hang"])
def test_confirmed_reads_fail_when_a_replica_stops_or_its_disk_hangs(env, end):
    """Their index would never be applied."""
    env.lead()
    env.replica.start()
    waiting = env.replica.read("q")
    env.core.readys.append(Ready(reads=(ReadIndex(env.core.reads[-1], 9),)))
    env.core.readys.append(Ready(entries=(Entry(1, 1, (b"a",)),)))
    turn(env.clock)
    assert not waiting.called
    if end == "stop":
        env.replica.stop()
    else:
        env.clock.pump([0.05] * int(STALL_SECONDS / 0.05 + 3))
    assert env.failure_of(waiting).check(ReadAbandoned)


def test_a_deposed_leader_does_not_keep_reads_until_it_has_caught_up(env):
    env.lead()
    waiting = env.replica.read("q")
    env.core.readys.append(Ready(reads=(ReadIndex(env.core.reads[-1], 9),)))
    env.core.readys.append(Ready(soft_state=SoftState(role=Role.FOLLOWER, term=2, leader=2)))
    turn(env.clock)
    assert env.failure_of(waiting).check(ReadAbandoned)


def test_an_exception_in_apply_stops_the_replica(env, logged_errors):
    """None of the commands of that entry is answered."""
    env.lead()
    answers = [env.replica.submit(b"a"), env.replica.submit(b"break")]
    env.core.readys.append(Ready(committed=(Entry(1, 1, (b"a", b"break")),), early=()))
    turn(env.clock)
    assert str(env.listener.failure.value) == "seeded"
    logged_errors.clear()
    assert all(env.failure_of(answer).check(LeadershipLost) for answer in answers)
    assert env.core.advanced == [LEADING]


def test_not_leader_contains_the_leader(env):
    env.core.readys.append(Ready(soft_state=SoftState(Role.FOLLOWER, 2, 3)))
    env.replica.wake()
    turn(env.clock)
    with pytest.raises(NotLeader) as caught:
        env.replica.submit(b"a")
    assert caught.value.leader == 3


def test_pause_waits_for_the_ready_in_progress(env):
    """A snapshot may replace the state only between two Readys."""
    env.core.readys.append(Ready(hard_state=HardState(1, 1)))
    env.replica.wake()
    turn(env.clock)
    idle = env.replica.begin_replacing()
    assert not idle.called
    env.disk.finish()
    assert idle.called
    env.core.readys.append(Ready(early=("later",)))
    env.replica.wake()
    turn(env.clock)
    assert ("sent", "later") not in env.events
    env.replica.end_replacing(7)
    turn(env.clock)
    assert ("sent", "later") in env.events
    assert env.replica.applied == 7


def test_entries_after_the_end_of_an_epoch_are_not_applied(env):
    """Also if they are committed together with its last entry."""
    env.machine.apply = lambda index, command: SetMembers(Members(num=1, epoch=1))
    env.listener.change_members = lambda proposed, at: True
    env.core.readys.append(Ready(committed=(Entry(1, 1, (b"change",)), Entry(2, 1, (b"later",)))))
    env.replica.wake()
    turn(env.clock)
    assert env.replica.applied == 1 and ("applied", (1,)) in env.events


def test_the_only_voter_reads_only_when_the_core_has_confirmed_it(env):
    """A server of two that goes on alone may not have committed the entries of the epoch before."""
    env.replica.members = formed_members({1: "a"}, {}, "me")
    env.lead()
    answer = env.replica.read("q")
    turn(env.clock)
    assert not answer.called
    env.core.readys.append(Ready(committed=(Entry(1, 1, (b"a",)),), reads=(ReadIndex(*env.core.reads, 1),)))
    env.replica.wake()
    turn(env.clock)
    assert answer.result == ("q", 1)


def test_a_snapshot_may_be_complete_while_an_epoch_is_left(env):
    """Both wait for the same save. The epoch ends first, which the installation notices."""
    env.core.readys.append(Ready(hard_state=HardState(1, 1)))
    env.replica.wake()
    turn(env.clock)
    left = ensureDeferred(env.replica.end_epoch())
    ended = env.replica.begin_replacing().addCallback(lambda _: env.replica.has_epoch_ended)
    env.disk.finish()
    assert left.called and ended.result is True


def test_a_snapshot_request_is_passed_to_the_listener(env):
    env.core.readys.append(Ready(fetch=SnapshotSource(2, 5, 1)))
    env.replica.wake()
    turn(env.clock)
    assert ("fetch", 2) in env.events


def test_the_bytes_applied_in_one_turn_are_limited(env):
    """Otherwise many entries, as after a start, would block the reactor."""
    sizes = (1, SLICE_WORK // 2, SLICE_WORK // 2, SLICE_WORK // 2, SLICE_WORK // 2, 1)
    entries = [Entry(index, 1, (b"c" * size,)) for index, size in enumerate(sizes, 1)]
    env.core.readys.append(Ready(committed=tuple(entries)))
    env.replica.wake()
    applied = []
    for _ in range(3):
        one_iteration(env.clock)
        applied.append(env.replica.applied)
        env.clock.rightNow += MEMBER_SETTINGS.pause_seconds
    assert applied == [2, 4, 6]
