"""The tests of the Raft course, part 2C: crashes and persistence, with the full number of rounds."""

from collections.abc import Iterator

import pytest

from tests.scenarios.raft_lab import LONG_REORDERING, RELIABLE, UNRELIABLE, Lab, number


def test_2c_persist1():
    """Commands commit after a restart of all servers, of the leader, and of one server while another is disconnected.

    Fails if a node always starts in term 0.
    """
    lab = Lab(3)
    lab.one(b"11", 3, retry=True)
    lab.boot(*lab.hosts)
    lab.one(b"12", 3, retry=True)
    lab.boot(lab.check_one_leader())
    lab.one(b"13", 3, retry=True)
    leader = lab.check_one_leader()
    lab.disconnect(leader)
    lab.one(b"14", 2, retry=True)
    lab.boot(leader)
    lab.wait(4, 3)
    follower = lab.neighbor(lab.check_one_leader(), 1)
    lab.disconnect(follower)
    lab.one(b"15", 2, retry=True)
    lab.boot(follower)
    lab.one(b"16", 3, retry=True)


def test_2c_persist2():
    """In five rounds, overlapping majorities crash and return; all servers agree after each.

    Fails if ``is_up_to_date`` always returns True.
    """
    lab = Lab(5)
    command = 10
    for _ in range(5):
        lab.one(number(command), 5, retry=True)
        leader = lab.check_one_leader()
        one, two, three, four = (lab.neighbor(leader, places) for places in (1, 2, 3, 4))
        lab.disconnect(one, two)
        lab.one(number(command + 1), 3, retry=True)
        lab.disconnect(leader, three, four)
        lab.boot(one, two)
        lab.run(1000)
        lab.boot(three)
        lab.one(number(command + 2), 3, retry=True)
        lab.connect(leader, four)
        command += 3
    lab.one(b"1000", 5, retry=True)


def test_2c_persist3():
    """A leader and a follower crash while the third server is disconnected; no committed command is lost.

    Fails if ``is_up_to_date`` compares terms, but not indices.
    """
    lab = Lab(3)
    lab.one(b"101", 3, retry=True)
    leader = lab.check_one_leader()
    one, two = lab.neighbor(leader, 1), lab.neighbor(leader, 2)
    lab.disconnect(two)
    lab.one(b"102", 2, retry=True)
    lab.take_down(leader, one)
    lab.connect(two)
    lab.boot(leader)
    lab.one(b"103", 2, retry=True)
    lab.boot(one)
    lab.one(b"104", 3, retry=True)
    assert lab.order == [b"101", b"102", b"103", b"104"]


def test_2c_figure8():
    """Figure 8 of the Raft paper, 1,000 rounds: a server that accepts a command crashes soon afterwards. No committed
    entry changes (checked at each apply), and in the end all five servers agree.

    Fails if ``handle_vote_request`` votes twice in a term.
    """
    lab = Lab(5)
    lab.one(lab.random_command(), 1, retry=True)
    running = 5
    for _ in range(1000):
        accepted = [node for node in lab.hosts if lab.submit(node, lab.random_command())]
        lab.run(lab.rng.randrange(500) if lab.rng.random() < 0.1 else lab.rng.randrange(13))
        if accepted:
            lab.take_down(accepted[-1])
            running -= 1
        if running < 3:
            node = lab.rng.randrange(5) + 1
            if not lab.hosts[node].up:
                lab.boot(node)
                running += 1
    lab.boot(*[node for node, host in lab.hosts.items() if not host.up])
    lab.one(lab.random_command(), 5, retry=True)
    assert len(lab.order) >= 20, "too few commits to test anything"


def test_2c_unreliable_agree():
    """In 49 rounds, five commands each commit over a network that loses 10 % of all messages.

    Fails if ``handle_append`` truncates the log at an entry that is equal.
    """
    lab = Lab(5, conditions=UNRELIABLE)
    for round in range(1, 50):
        for place in range(4):
            lab.spawn(submit_until_applied(lab, number(100 * round + place)))
        lab.one(number(round), 1, retry=True)
    lab.conditions = RELIABLE
    lab.run(1000)
    lab.one(b"100", 5, retry=True)
    assert {number(100 * round + place) for round in range(1, 50) for place in range(4)} <= set(lab.order)


def submit_until_applied(lab: Lab, command: bytes) -> Iterator[int]:
    """Submit a command until it is applied by some server."""
    while command not in lab.order:
        if any(lab.submit(node, command) for node in lab.hosts):
            yield 500
        yield 50


@pytest.mark.slow
def test_2c_figure8_unreliable():
    """Figure 8 of the Raft paper with disconnected leaders instead of crashes, 1,000 rounds. Messages are lost, and
    from round 200 on replies are reordered by up to seconds. No committed entry changes, and in the end all five
    servers agree.

    Fails if a heartbeat carries the leader's commit index beyond the entries that the receiver is known to match.
    """
    lab = Lab(5, conditions=UNRELIABLE)
    lab.one(number(10_001), 1, retry=True)
    for round in range(1000):
        if round == 200:
            lab.conditions = LONG_REORDERING
        leader = None
        for node in lab.hosts:
            if lab.submit(node, number(round)) and node in lab.connected:
                leader = node
        lab.run(lab.rng.randrange(500) if lab.rng.random() < 0.1 else lab.rng.randrange(13))
        if leader is not None and lab.rng.random() < 0.5:
            lab.disconnect(leader)
        if len(lab.connected) < 3:
            lab.connect(lab.rng.randrange(5) + 1)
    lab.connect(*lab.hosts)
    lab.one(number(10_002), 5, retry=True)
    assert max(map(lab.term_of, lab.hosts)) >= 10, "too few elections to test anything"


@pytest.mark.parametrize(
    "conditions",
    [pytest.param(RELIABLE, marks=pytest.mark.long), pytest.param(UNRELIABLE, marks=pytest.mark.slow)],
    ids=["reliable", "unreliable"],
)
def test_2c_churn(conditions):
    """Three clients write while servers are disconnected, crashed and restarted, for 20 rounds of 0.7 s. Afterwards all
    five servers have applied every index, and every command that a client saw committed is in the log.

    Fails if ``handle_append`` keeps entries that conflict with the leader's.
    """
    lab = Lab(5, conditions=conditions)
    stop: list[bool] = []
    observed: list[list[bytes]] = [[], [], []]
    for client in range(3):
        lab.spawn(churning_client(lab, client, observed[client], stop))
    for _ in range(20):
        if lab.rng.random() < 0.2:
            lab.disconnect(lab.rng.randrange(5) + 1)
        if lab.rng.random() < 0.5:
            node = lab.rng.randrange(5) + 1
            if not lab.hosts[node].up:
                lab.boot(node)
            lab.connect(node)
        if lab.rng.random() < 0.2:
            lab.take_down(lab.rng.randrange(5) + 1)
        lab.run(700)
    lab.run(1000)
    lab.conditions = RELIABLE
    for node, host in lab.hosts.items():
        if not host.up:
            lab.boot(node)
        lab.connect(node)
    stop.append(True)
    lab.run(1000)
    last = lab.one(lab.random_command(), 5, retry=True)
    assert all(lab.applied_count(index) == 5 for index in range(1, last + 1))
    committed = [value for values in observed for value in values]
    assert len(committed) >= 20, "the clients saw too few commits"
    assert set(committed) <= set(lab.order)


def churning_client(lab: Lab, client: int, observed: list[bytes], stop: list[bool]) -> Iterator[int]:
    while not stop:
        command = lab.random_command()
        accepted = None
        for node in lab.hosts:
            accepted = lab.submit(node, command) or accepted
        if accepted is None:
            yield 79 + client * 17
            continue
        for pause in (10, 20, 50, 100, 200):
            if lab.applied_count(accepted[0]):
                if lab.applied_count_of(accepted[0], command):
                    observed.append(command)
                break
            yield pause
