"""Members with an older copy of their directory, or a full disk while they install a snapshot."""

import shutil
from random import Random

import pytest
from twisted.internet.defer import fail
from twisted.internet.task import deferLater

from tests.replica.changing_group import ChangingGroup
from tests.replica.member_group import Closable
from twisted_kv.consensus.raft.messages import Heartbeat, HeartbeatAck
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.types import Entry, HardState, Position, Restored
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import SaveRefused

CORES = pytest.mark.parametrize("consensus", ["raft", "paxos"])


def follower(group):
    return next(node for node in group.members if node != group.leader())


def restore_older_copy(group, node, written):
    """Replace a follower's directory by a copy that lacks the last ``written`` writes."""
    leader, copy = group.leader(), group.path / "copy"
    group.stop(node)
    shutil.copytree(group.path / str(node), copy)
    group.start(node)
    group.advance(1)
    group.put(written)
    group.advance(1)
    group.stop(node)
    shutil.rmtree(group.path / str(node))
    copy.rename(group.path / str(node))
    assert group.leader() == leader, "only this leader has received the acknowledgements of the member"


def delay_snapshots(group, seconds):
    """Delay each chunk of a snapshot."""
    call = group.network.call

    def slow(endpoint, verb, body, timeout, *limit):
        if verb != "peer_rows":
            return call(endpoint, verb, body, timeout, *limit)
        return deferLater(group.clock, seconds, call, endpoint, verb, body, timeout)

    group.network.call = slow


@pytest.mark.slow
@CORES
def test_an_older_copy_of_a_directory_stops_the_member_for_good(make_group, consensus):
    """etcd 20269: it has acknowledged entries that it lacks, and the leader would never send them again."""
    group = make_group(consensus=consensus)
    group.initialize(2)
    node = follower(group)
    restore_older_copy(group, node, 5)
    group.start(node)
    group.advance(1)
    assert group.members[node].status().role == "stopped"
    assert [failure.type for failure in group.failures] == [StartRefused]
    assert "older copy" in group.failures[0].value.text
    del group.members[node]
    group.put(1)
    with pytest.raises(StartRefused, match="older copy"):
        group.start(node)


def test_a_member_stops_for_good_also_if_its_disk_is_broken(make_group):
    """Its directory cannot be marked. The process must end nevertheless."""
    group = make_group()
    member = group.members[group.leader()]
    member.parts.log_disk.run = lambda work: fail(OSError("I/O error"))
    member._running.on_directory_outdated(7)
    assert [failure.type for failure in group.failures] == [StartRefused]
    assert member.status().role == "stopped"


@pytest.mark.slow
@CORES
def test_a_restart_is_not_taken_for_an_older_copy(make_group, consensus):
    group = make_group(consensus=consensus, log_bytes_max=300)
    group.initialize(2)
    node = follower(group)
    for _ in range(3):
        group.put(3)
        group.stop(node)
        group.start(node)
        group.advance(1)
    assert group.failures == []
    assert len(group.digests()) == 1


@pytest.mark.slow
@pytest.mark.pure
def test_a_non_voter_continues_from_an_older_copy_of_its_directory(make_group):
    """Its acknowledgements did not count. The leader sends it the missing entries once."""
    changing = ChangingGroup(make_group())
    group, node = changing.group, 4
    group.start(node, joins=True)
    changing.change(changing.admin.add_learner(node, "e4"))
    group.advance(3)
    assert group.members[node].status().role == "copy"
    restore_older_copy(group, node, 5)
    sent = []
    group.start(node)
    leader = group.members[group.leader()].replica
    send = leader._messenger.send
    leader._messenger.send = lambda messages: (sent.extend(messages), send(messages))
    group.advance(3)
    assert group.failures == []
    assert len(group.digests()) == 1
    assert len(sent) < 200


@pytest.mark.slow
@CORES
def test_a_save_on_a_full_disk_abandons_an_installation(make_group, consensus):
    """Otherwise the installation would wait for the save, and the save for disk space."""
    group = make_group(log_bytes_max=500, consensus=consensus)
    group.initialize(2)
    node = follower(group)
    member = group.members[node]
    replica, disk, refused = member.replica, member.parts.log_disk, []

    def run(work):
        is_save = getattr(getattr(work, "func", None), "__name__", "") == "save"
        if is_save and member._running.checkpoints._installer._installing and not refused:
            refused.append(True)
            return fail(SaveRefused("log.sqlite3: database or disk is full"))
        return Closable.run(disk, work)

    disk.run = run
    group.network.cut.add(group.peers[node])
    group.put(60)
    delay_snapshots(group, 0.3)
    group.network.cut.clear()
    group.advance(0.5)
    if consensus == "raft":  # forces a save; Paxos saves entries during an installation anyway
        replica._core.state.term += 1
    group.put(5)
    group.advance(20)
    assert refused
    assert not replica.disk_full
    assert replica.applied == group.members[group.leader()].replica.applied


@pytest.mark.slow
@pytest.mark.parametrize("cut_off", [False, True])
def test_a_member_with_a_full_disk_enters_the_next_epoch_when_it_has_room(make_group, cut_off):
    """Whether it applies the change of the voters, or learns of it from the others."""
    group = make_group()
    changing = ChangingGroup(group)
    node = follower(group)
    member = group.members[node]
    disk, refused = member.parts.log_disk, []

    def run(work):
        if getattr(getattr(work, "func", None), "__name__", "") == "begin_epoch" and len(refused) < 5:
            refused.append(member.record.members.epoch)
            return fail(SaveRefused("log.sqlite3: database or disk is full"))
        return Closable.run(disk, work)

    disk.run = run
    if cut_off:
        group.network.cut.add(group.peers[node])
    group.start(4, joins=True)
    changing.change(changing.admin.add(4, "e4"))
    group.network.cut.clear()
    group.advance(10)
    assert refused == [0] * 5, "others would rely on it"
    assert group.failures == []
    assert set(changing.epochs().values()) == {1}
    assert len(group.digests()) == 1


@pytest.mark.slow
@CORES
def test_status_contains_the_number_of_missing_entries(make_group, consensus):
    """A rolling restart waits until it is 0: otherwise the next stop could leave no majority."""
    group = make_group(log_bytes_max=500, consensus=consensus)
    group.initialize(2)
    node = follower(group)
    group.stop(node)
    group.put(60)
    delay_snapshots(group, 4.0)
    group.start(node)
    group.advance(2)
    assert group.members[node].status().behind is None, "unknown while it fetches a snapshot"
    group.advance(30)
    assert group.members[node].status().behind == 0
    group.network.cut.add(group.peers[node])
    group.put(5)
    group.network.cut.clear()
    assert group.members[group.leader()].status().behind == 0


def test_missing_entries_are_counted_from_the_next_heartbeat():
    """It contains the leader's commit index."""
    node = RaftNode(2, frozenset({1, 2, 3}), Restored(), Random(1))
    node.step(Heartbeat(1, 2, 1, 0, 0, 0, 0, 70))
    assert node.status().behind == 70


def test_a_non_voter_does_not_commit_from_earlier_acknowledgements():
    """Its log may have other entries there. It answers, and the leader sends the missing ones."""
    entries = tuple(Entry(index, 1) for index in range(1, 4))
    copy = RaftNode(-3, frozenset({1, 2, 3}), Restored(HardState(2, 0), Position(), entries), Random(1))
    copy.step(Heartbeat(1, -3, 2, 3, 0, 3, 2, 9))
    assert copy.status().commit == 0
    ready = copy.ready()
    assert not ready.lost_index and [type(message) for message in (*ready.early, *ready.messages)] == [HeartbeatAck]


@pytest.mark.slow
def test_disk_space_is_reserved_again_as_soon_as_there_is_room(make_group):
    """A full disk has used the reserve, and the next save succeeded because somebody made room."""
    group = make_group(log_bytes_max=500)
    group.initialize(2)
    member, asked = group.members[group.leader()], []
    directory = member.parts.directory

    class Directory:
        """The same directory; records how much must be free besides the reserve."""

        def __getattr__(self, name):
            return getattr(directory, name)

        def reserve_ballast(self, spare=0):
            asked.append(spare)
            return True

    object.__setattr__(member.parts, "directory", Directory())
    group.advance(1)
    assert asked == []
    group.put(40)
    group.advance(1)
    assert asked and min(asked) > 0, "the last free space was reserved"
