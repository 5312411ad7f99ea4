"""The tests of the Raft course, part 2D: snapshots.

The Raft state of every server stays below 2,000 bytes, on disk and in memory.
"""

import pytest

from tests.scenarios.raft_lab import RELIABLE, UNRELIABLE, Conditions, Lab

STATE_BYTES_MAX = 2000


def snapshot_rounds(lab: Lab, disconnect: bool = False, crash: bool = False) -> None:
    """Run 30 rounds: one server fails, 5 to 14 commands commit, the size limit is checked, the server returns, all
    agree."""
    lab.one(lab.random_command(), 3, retry=True)
    leader = lab.check_one_leader()
    for round in range(30):
        victim, sender = lab.neighbor(leader, 1), leader
        if round % 3 == 1:
            victim, sender = leader, lab.neighbor(leader, 1)
        if disconnect:
            lab.disconnect(victim)
        if crash:
            lab.take_down(victim)
        if disconnect or crash:
            lab.one(lab.random_command(), 2, retry=True)
        for _ in range(5 + lab.rng.randrange(10)):
            lab.submit(sender, lab.random_command())
        lab.one(lab.random_command(), 2 if disconnect or crash else 3, retry=True)
        assert lab.raft_state_size() < STATE_BYTES_MAX
        if crash:
            lab.boot(victim)
        if disconnect:
            lab.connect(victim)
        if disconnect or crash:
            lab.one(lab.random_command(), 3, retry=True)
            leader = lab.check_one_leader()
    assert len(lab.order) > 150


def test_2d_snapshot_basic():
    """Without faults, the logs are compacted all the time, and no server needs a snapshot from a peer.

    The messages of a connection keep their order here. With reordering, a leader may have to go back to entries that
    are compacted already.

    Fails if ``RaftNode.compact`` drops nothing.
    """
    lab = Lab(3, conditions=Conditions(hop=(2, 2)), snapshots=True)
    snapshot_rounds(lab)
    assert "SnapshotOffer" not in lab.kinds


@pytest.mark.slow
@pytest.mark.parametrize("conditions", [RELIABLE, UNRELIABLE], ids=["install", "install_unreliable"])
def test_2d_snapshot_disconnect(conditions):
    """A server that was disconnected for longer than the leader's log reaches catches up by a snapshot.

    Fails if ``handle_snapshot_installed`` does not reset the log.
    """
    lab = Lab(3, conditions=conditions, snapshots=True)
    snapshot_rounds(lab, disconnect=True)
    assert "SnapshotOffer" in lab.kinds


@pytest.mark.slow
@pytest.mark.parametrize("conditions", [RELIABLE, UNRELIABLE], ids=["install_crash", "install_un_crash"])
def test_2d_snapshot_crash(conditions):
    """A server that crashed and restarted catches up by a snapshot.

    Fails if a node starts with applied index 0 although it has a checkpoint.
    """
    lab = Lab(3, conditions=conditions, snapshots=True)
    snapshot_rounds(lab, crash=True)
    assert "SnapshotOffer" in lab.kinds


@pytest.mark.parametrize("conditions", [RELIABLE, UNRELIABLE], ids=["reliable", "unreliable"])
def test_2d_snapshot_all_crash(conditions):
    """All servers crash and restart at once, five times; the index of the next command never goes back.

    Fails if ``Log.compact`` records term 0 for the boundary.
    """
    lab = Lab(3, conditions=conditions, snapshots=True)
    lab.one(lab.random_command(), 3, retry=True)
    for _ in range(5):
        for _ in range(5 + lab.rng.randrange(10)):
            lab.one(lab.random_command(), 3, retry=True)
        before = lab.one(lab.random_command(), 3, retry=True)
        lab.boot(*lab.hosts)
        assert lab.one(lab.random_command(), 3, retry=True) >= before + 1


@pytest.mark.parametrize("conditions", [RELIABLE, UNRELIABLE], ids=["reliable", "unreliable"])
def test_2d_snapshot_init(conditions):
    """All servers restart twice in a row: the first save after a restart must not lose the snapshot.

    Fails if ``State`` creates the log without its boundary.
    """
    lab = Lab(3, conditions=conditions, snapshots=True)
    for _ in range(12):
        lab.one(lab.random_command(), 3, retry=True)
    assert all(lab.commands_until[host.rows.index] for host in lab.hosts.values())
    for _ in range(2):
        lab.boot(*lab.hosts)
        lab.one(lab.random_command(), 3, retry=True)
    assert len(set(lab.order)) >= 14
