"""Messages and saves of Raft and Paxos, as docs/internals/consensus.md lists them."""

from collections import Counter

import pytest

from tests.consensus.consensus_contract import Group
from twisted_kv.consensus.paxos.node import PaxosNode
from twisted_kv.consensus.raft.node import RaftNode


class Counted(Group):
    """Counts messages and saves."""

    def __init__(self, make, size):
        self.messages, self.saves = 0, Counter()
        super().__init__(make, size)
        for member in self.members.values():
            member.save = self.counted(member, member.save)

    def counted(self, member, save):
        def saved(ready):
            self.saves[member.node] += ready.must_save
            save(ready)

        return saved

    def post(self, messages):
        self.messages += len(messages)
        super().post(messages)

    def cost(self, act):
        """Return the messages and saves of an action, until no more follow."""
        self.messages = 0
        self.saves.clear()
        act()
        self.settle()
        return self.messages, self.saves.total()


@pytest.fixture(params=[3, 5])
def size(request):
    return request.param


@pytest.fixture(params=[RaftNode, PaxosNode])
def group(request, size):
    made = Counted(request.param, size)
    made.leader = made.put(b"first")
    made.tick(4)
    return made


@pytest.mark.parametrize("count", [1, 100])
def test_a_put_or_a_hundred_at_once_cost_one_round_trip_and_one_save_per_member(group, size, count):
    def put():
        for number in range(count):
            group.leader.core.propose(b"%d" % number)

    assert group.cost(put) == (2 * (size - 1), size)


def test_a_read_costs_one_round_trip_and_no_save(group, size):
    assert group.cost(lambda: group.leader.core.read(1)) == (2 * (size - 1), 0)


def test_an_idle_leader_sends_heartbeats_and_saves_nothing(group, size):
    """Ten heartbeats a second to each peer, each answered."""
    assert group.cost(lambda: group.tick(20)) == (10 * 2 * (size - 1), 0)


def test_a_new_leader_costs_three_round_trips(group, size):
    """Pre-vote, vote and first append. One of the other nodes is down, but gets the requests too."""
    group.leader.up = False
    messages, saves = group.cost(lambda: group.until(group.leaders, "a leader"))
    assert messages == 3 * (size - 1 + size - 2)
    assert saves == 2 * (size - 1)
