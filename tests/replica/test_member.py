"""Groups of real members: elections, restarts, snapshots, wiped directories and full disks."""

from contextlib import closing
from itertools import pairwise

import pytest
from twisted.internet.defer import Deferred, fail
from twisted.python.failure import Failure

from tests.replica.member_group import GID, Closable
from tests.replica.replica_fakes import one_iteration
from tests.support.row_helpers import write_rows
from twisted_kv.common.constants import ELECTION_TICKS, HEARTBEAT_TICKS, TICK_SECONDS
from twisted_kv.consensus.types import Position
from twisted_kv.errors import BadRequest, StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, Read, Write
from twisted_kv.state_machine.rows import Row
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.log_store import LogStore
from twisted_kv.transport.protocol import IAM, PEER_STEP, WHO, Iam


def test_three_members_elect_a_leader_and_replicate(make_group):
    group = make_group()
    group.initialize(5)
    group.advance(1)
    assert len(group.digests()) == 1
    assert group.failures == []


def test_a_single_member_leads(make_group):
    group = make_group(size=1)
    group.initialize(2)
    assert group.members[1].status().role == "leader"


def test_all_members_report_the_same_identity(make_group):
    """``WHO`` needs no quorum."""
    group = make_group()
    group.leader()
    answers = {IAM.decode(member.handlers[WHO](b"").result) for member in group.members.values()}
    assert {(iam.gid, iam.node) for iam in answers} == {(GID, 1), (GID, 2), (GID, 3)}
    assert len({iam.identity for iam in answers}) == 1


def test_a_restart_restores_data_and_sessions(make_group):
    """Hazards 18, 19, 41: rows and sessions are those of one index, and later entries are applied once."""
    group = make_group(size=1, log_bytes_max=300)
    group.initialize(10)
    before = group.digests()
    group.stop(1)
    group.start(1)
    group.leader()
    assert group.digests() == before


def test_a_member_reads_its_rows_over_several_turns(make_group):
    """It answers ``status`` meanwhile, and can be stopped."""
    group = make_group(size=1)
    group.advance(1)
    group.stop(1)
    with closing(open_directory(str(group.path / "1"), synchronous="OFF", ballast_bytes=0)) as directory:
        checkpoint = directory.data.checkpoint()
        write_rows(checkpoint, [Row(0, 1, "key", f"{number:04}", "2 2 1\n" + "v" * 1000) for number in range(2500)])
        checkpoint.commit(1, 1)
    group.start(1)
    seen = [group.members[1].status().keys]
    while seen[-1] < 2500:
        one_iteration(group.clock)
        seen.append(group.members[1].status().keys)
    assert max(after - before for before, after in pairwise([0, *seen])) < 400
    group.stop(1)
    checkpoints = []
    group.start(1)
    group.machines[1].take_changes = lambda: checkpoints.append("written")
    one_iteration(group.clock)
    stopping = group.members.pop(1).stop()
    group.advance(3)
    assert stopping.called
    assert group.failures == []
    assert checkpoints == [], "a checkpoint of an incomplete state"


def test_a_restart_without_a_checkpoint_replays_the_log(make_group):
    group = make_group(size=1)
    group.initialize(4)
    before = group.digests()
    group.stop(1)
    group.start(1)
    group.leader()
    assert group.digests() == before


def test_the_log_is_compacted_after_checkpoints(make_group):
    """It contains the entries of about two checkpoints."""
    group = make_group(size=1, log_bytes_max=500)
    group.initialize(60)
    status = group.members[1].replica.status()
    assert status.first > 1
    assert status.last - status.first < 20


@pytest.mark.slow
def test_the_members_write_checkpoints_at_different_times(make_group):
    """Otherwise all servers of a group would be slow at the same time."""
    group = make_group(log_bytes_max=4000)
    group.initialize(1)
    first = {}
    while len(first) < 3:
        group.put(1)
        for node, member in group.members.items():
            if member.status().checkpoints:
                first.setdefault(node, member.status().applied)
    assert max(first.values()) - min(first.values()) > 5


@pytest.mark.slow
def test_a_follower_that_needs_compacted_entries_gets_a_snapshot(make_group):
    """Hazards 31 to 33: the snapshot contains the sessions, and the log continues after it."""
    group = make_group(log_bytes_max=500)
    group.initialize(2)
    behind = next(node for node in group.members if node != group.leader())
    group.network.cut.add(group.peers[behind])
    group.put(60)
    assert group.members[group.leader()].replica.status().first > group.members[behind].replica.status().last
    group.network.cut.clear()
    group.advance(5)
    group.put(1)
    group.advance(1)
    assert len(group.digests()) == 1
    assert group.failures == []
    group.stop(behind)
    group.start(behind)
    group.advance(2)
    assert len(group.digests()) == 1


@pytest.mark.slow
@pytest.mark.parametrize("refused", ["append", "commit"])
def test_a_snapshot_that_meets_a_full_disk_is_requested_again(make_group, refused):
    """The follower does not stop, and catches up when there is disk space again."""
    group = make_group(log_bytes_max=500)
    group.initialize(2)
    behind = next(node for node in group.members if node != group.leader())
    disk, full = group.data_disks[behind], [True]

    def run(work):
        if full and getattr(getattr(work, "func", None), "__name__", "") == refused:
            work.func.__self__.abort()  # as SQLite does
            return fail(SaveRefused("data.sqlite3: database or disk is full"))
        return Closable.run(disk, work)

    disk.run = run
    group.network.cut.add(group.peers[behind])
    group.put(60)
    group.network.cut.clear()
    group.advance(5)
    assert len(group.digests()) == 2
    full.clear()
    group.advance(5)
    assert len(group.digests()) == 1
    assert group.failures == []


def test_malformed_messages_of_peers_are_bad_requests(make_group):
    """The broker logs them at a limited rate (hazard S13)."""
    group = make_group(size=1)
    group.leader()
    seen = []
    group.members[1].handlers[PEER_STEP](b"nonsense").addErrback(seen.append)
    assert seen[0].check(BadRequest)


@pytest.mark.slow
def test_a_lost_connection_to_the_leader_starts_an_earlier_election(make_group):
    """See "Leader failures" in docs/internals/consensus.md."""

    def seconds_without_a_leader(connection_lost):
        group = make_group()
        group.initialize(1)
        leader = group.leader()
        group.members[leader].replica.stop()
        for lost in group.network.on_lost[group.peers[leader]] if connection_lost else ():
            lost()
        started = group.clock.seconds()
        while not any(member.replica.is_leader for member in group.members.values()):
            group.advance(0.01)
        return group.clock.seconds() - started

    saved = seconds_without_a_leader(connection_lost=False) - seconds_without_a_leader(connection_lost=True)
    assert saved >= (ELECTION_TICKS - HEARTBEAT_TICKS) * TICK_SECONDS - 0.01


def test_a_stopping_leader_transfers_its_leadership(make_group):
    group = make_group()
    group.initialize(1)
    first = group.leader()
    term = group.members[first].replica.status().term
    group.stop(first)
    second = group.leader()
    assert second != first
    assert group.members[second].replica.status().term == term + 1


def test_stop_waits_until_the_files_of_a_failed_member_are_closed(make_group):
    """The threads of open disks would keep the process running."""
    group = make_group(size=1)
    group.leader()
    closed = group.data_disks[1].closed = Deferred()
    group.members[1].on_failed(Failure(OSError("disk I/O error")))
    stopped = group.members[1].stop()
    assert len(group.failures) == 1
    assert not stopped.called
    closed.callback(None)
    assert stopped.called


def test_reads_return_earlier_writes(make_group):
    group = make_group()
    group.initialize(1)
    answer = group.members[group.leader()].replica.read(Read(("k0", "none")))
    group.advance(0.5)
    assert answer.result == (Done("v1"), Done(None))


@pytest.mark.parametrize(("node", "gid"), [(2, GID), (1, GID + 1)])
def test_a_directory_of_another_member_is_refused(make_group, node, gid):
    group = make_group(size=3)
    group.leader()
    group.stop(1)
    with pytest.raises(StartRefused, match="belongs to"):
        group.start(node, gid=gid, path=group.path / "1")


def test_a_full_disk_refuses_the_start(make_group, tmp_path, monkeypatch):
    def bind(log, facts):
        raise SaveRefused("log.sqlite3: database or disk is full")

    group = make_group(size=1)
    monkeypatch.setattr(LogStore, "bind", bind)
    with pytest.raises(StartRefused, match="make room"):
        group.start(1, path=tmp_path / "new")


def test_a_minority_acknowledges_nothing(make_group):
    group = make_group()
    group.initialize(1)
    leader = group.leader()
    for node in group.members:
        if node != leader:
            group.network.cut.add(group.peers[node])
    answer = group.members[leader].replica.submit(GROUP_COMMANDS.encode(Write(())))
    seen = []
    answer.addErrback(seen.append)
    group.advance(3)
    assert answer.called
    assert len(seen) == 1


def test_a_member_that_stops_while_it_asks_the_controllers_runs_nothing(make_group, monkeypatch):
    group, reported = make_group(), Deferred()
    group.advance(1)
    group.stop(1)
    monkeypatch.setattr("twisted_kv.replica.member.ReportCheck.run", lambda *_: reported)
    group.start(1)
    member = group.members[1]
    assert IAM.decode(member.handlers[WHO](b"").result) == Iam(GID, 1, ""), "readdress would use a part of its record"
    group.stop(1)
    reported.callback(Position())
    assert member.replica is None and group.failures == []
