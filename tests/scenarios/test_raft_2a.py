"""The tests of the Raft course, part 2A: elections."""

from tests.scenarios.raft_lab import Lab


def test_2a_initial_election():
    """All servers soon agree on a term of at least 1; without faults, term and leader stay for two seconds.

    Fails if a heartbeat does not reset the follower's election timer.
    """
    lab = Lab(3)
    first = lab.check_one_leader()
    lab.run(50)
    term = lab.check_terms()
    assert term >= 1
    lab.run(2000)
    assert lab.check_terms() == term, "a healthy group changed its term"
    assert lab.check_one_leader() == first


def test_2a_re_election():
    """A disconnected leader is replaced, and does not disturb its successor when it returns. With two of three
    disconnected, there is no leader after two seconds: the old one has stepped down as well. With a majority, there is
    one again.

    Fails if ``check_quorum`` never steps down.
    """
    lab = Lab(3)
    first = lab.check_one_leader()
    lab.disconnect(first)
    second = lab.check_one_leader()
    assert second != first
    lab.connect(first)
    assert lab.check_one_leader() == second, "a returning node deposed a healthy leader"
    other = lab.neighbor(second, 1)
    lab.disconnect(second, other)
    lab.run(2000)
    lab.check_no_leader()
    assert not any(host.leads for host in lab.hosts.values()), "a leader without a majority did not step down"
    lab.connect(other)
    lab.check_one_leader()
    lab.connect(second)
    lab.check_one_leader()


def test_2a_many_elections():
    """Of seven servers up to three random ones are disconnected, nine times: there is always exactly one leader.

    Fails if ``add_vote`` elects a leader with the first vote.
    """
    lab = Lab(7)
    lab.check_one_leader()
    for _ in range(9):
        cut = [lab.rng.randrange(7) + 1 for _ in range(3)]
        lab.disconnect(*cut)
        lab.check_one_leader()
        lab.connect(*cut)
    lab.check_one_leader()
