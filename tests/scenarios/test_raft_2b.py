"""The tests of the Raft course, part 2B: log replication."""

import pytest

from tests.scenarios.raft_lab import Lab, number


def test_2b_basic_agree():
    """No command is applied before it is submitted; the indices are exactly 1, 2, 3; all three servers apply them.

    Fails if a follower ignores the commit index in heartbeats.
    """
    lab = Lab(3)
    for index in (1, 2, 3):
        assert lab.applied_count(index) == 0
        assert lab.one(number(index * 100), 3, retry=False) == index


def test_2b_rpc_bytes():
    """Ten commands of 5,000 bytes cost at most 200,000 bytes: each peer gets each command about once.

    Fails if ``Progress.on_sent`` does not advance ``next``.
    """
    lab = Lab(3)
    lab.one(b"99", 3, retry=False)
    before, sent = lab.bytes_sent, 0
    for index in range(2, 12):
        command = lab.random_command(5000)
        assert lab.one(command, 3, retry=False) == index
        sent += len(command)
    assert lab.bytes_sent - before <= 3 * sent + 50_000


def test_2b_follower_failure():
    """Two of three servers commit. A leader without followers accepts index 4, which is never applied.

    Fails if ``advance_commit`` counts only the leader's own saved index.
    """
    lab = Lab(3)
    lab.one(b"101", 3, retry=False)
    leader = lab.check_one_leader()
    lab.disconnect(lab.neighbor(leader, 1))
    lab.one(b"102", 2, retry=False)
    lab.run(1000)
    lab.one(b"103", 2, retry=False)
    leader = lab.check_one_leader()
    lab.disconnect(lab.neighbor(leader, 1), lab.neighbor(leader, 2))
    index, _ = lab.submit(leader, b"104")
    assert index == 4
    lab.run(2000)
    assert lab.applied_count(4) == 0


def test_2b_leader_failure():
    """A new leader replaces a disconnected one. With two leaders disconnected, nothing is applied.

    Fails if ``become_follower`` keeps the vote of the previous term.
    """
    lab = Lab(3)
    lab.one(b"101", 3, retry=False)
    lab.disconnect(lab.check_one_leader())
    lab.one(b"102", 2, retry=False)
    lab.run(1000)
    lab.one(b"103", 2, retry=False)
    lab.disconnect(lab.check_one_leader())
    for node in lab.hosts:
        lab.submit(node, b"104")
    lab.run(2000)
    assert lab.applied_count(4) == 0


def test_2b_fail_agree():
    """Commands commit without a disconnected follower, and with it after it returns.

    Fails if ``handle_append_refused`` does nothing.
    """
    lab = Lab(3)
    lab.one(b"101", 3, retry=False)
    cut = lab.neighbor(lab.check_one_leader(), 1)
    lab.disconnect(cut)
    lab.one(b"102", 2, retry=False)
    lab.one(b"103", 2, retry=False)
    lab.run(1000)
    lab.one(b"104", 2, retry=False)
    lab.one(b"105", 2, retry=False)
    lab.connect(cut)
    lab.one(b"106", 3, retry=True)
    lab.run(1000)
    lab.one(b"107", 3, retry=True)


def test_2b_fail_no_agree():
    """Without a majority, index 2 is never applied. With one, the next command gets index 2 or 3, and all five servers
    agree.

    Fails if ``advance_commit`` takes the highest acknowledged index instead of a quorum's.
    """
    lab = Lab(5)
    lab.one(b"10", 5, retry=False)
    leader = lab.check_one_leader()
    cut = [lab.neighbor(leader, places) for places in (1, 2, 3)]
    lab.disconnect(*cut)
    index, _ = lab.submit(leader, b"20")
    assert index == 2
    lab.run(2000)
    assert lab.applied_count(2) == 0
    lab.connect(*cut)
    index, _ = lab.submit(lab.check_one_leader(), b"30")
    assert index in (2, 3)
    lab.one(b"1000", 5, retry=True)


def test_2b_concurrent_starts():
    """Five commands submitted at the same time are applied by all servers, each at the index that was returned for it.

    Fails if ``propose`` returns position 0 for every command.
    """
    lab = Lab(3)
    for _ in range(5):
        leader = lab.check_one_leader()
        _, term = lab.submit(leader, b"1")
        expected = {}
        for place in range(5):
            command = number(100 + place)
            accepted = lab.submit(leader, command)
            if accepted and accepted[1] == term:
                expected[accepted[0]] = command
        assert len(expected) == 5
        seen = {index: lab.wait(index, 3, term) for index in expected}
        if None not in seen.values():
            assert seen == expected
            return
        lab.run(3000)
    pytest.fail("the term changed five times")


def test_2b_rejoin():
    """The uncommitted entries of a disconnected leader are replaced by those of its successors.

    Fails if a follower checks whether it has the preceding entry, but not its term.
    """
    lab = Lab(3)
    lab.one(b"101", 3, retry=True)
    first = lab.check_one_leader()
    lab.disconnect(first)
    for command in (b"102", b"103", b"104"):
        lab.submit(first, command)
    lab.one(b"103", 2, retry=True)
    second = lab.check_one_leader()
    lab.disconnect(second)
    lab.connect(first)
    lab.one(b"104", 2, retry=True)
    lab.connect(second)
    lab.one(b"105", 3, retry=True)
    assert lab.order == [b"101", b"103", b"104", b"105"]


@pytest.mark.slow
def test_2b_backup():
    """Logs that differ in more than 50 entries, twice, become equal within the time limit of ``one`` and with few
    refusals: the leader skips whole terms, not single entries.

    Fails if ``handle_append_refused`` goes back by one entry.
    """
    lab = Lab(5)
    lab.one(lab.random_command(), 5, retry=True)
    old = lab.check_one_leader()
    kept = lab.neighbor(old, 1)
    three = [lab.neighbor(old, places) for places in (2, 3, 4)]
    lab.disconnect(*three)
    for _ in range(50):
        lab.submit(old, lab.random_command())
        lab.run(2)
    lab.run(500)
    lab.disconnect(old, kept)
    lab.connect(*three)
    for _ in range(50):
        lab.one(lab.random_command(), 3, retry=True)
    leader = lab.check_one_leader()
    odd = next(node for node in three if node != leader)
    lab.disconnect(odd)
    for _ in range(50):
        lab.submit(leader, lab.random_command())
        lab.run(2)
    lab.run(500)
    lab.disconnect(*lab.hosts)
    lab.connect(old, kept, odd)
    for _ in range(50):
        lab.one(lab.random_command(), 3, retry=True)
    lab.connect(*lab.hosts)
    lab.one(lab.random_command(), 5, retry=True)
    assert lab.kinds["AppendRefused"] <= 25, "logs were compared entry by entry"


def test_2b_count():
    """An election takes 1 to 30 requests, ten commands at most 42, and an idle second at most 30. The course allows 60;
    ten heartbeats to each of two peers are 20.

    Fails if ``tick_heartbeats`` does not reset its counter, and so sends heartbeats at every tick.
    """
    lab = Lab(3)
    leader = lab.check_one_leader()
    assert 1 <= lab.requests <= 30
    for _ in range(5):
        leader = lab.check_one_leader()
        before = lab.requests
        first, term = lab.submit(leader, b"1")
        commands = [lab.random_command() for _ in range(12)]
        indices = [lab.submit(leader, command) for command in commands]
        assert [index for index, _ in indices] == [first + 1 + place for place in range(12)]
        seen = [lab.wait(first + 1 + place, 3, term) for place in range(10)]
        if None not in seen:
            assert seen == commands[:10]
            assert lab.requests - before <= (10 + 1 + 3) * 3
            break
    else:
        pytest.fail("the term changed five times")
    idle = lab.requests
    lab.run(1000)
    assert lab.requests - idle <= 30
