"""What happens to a group while its members need several election timeouts to apply one entry."""

import pytest
from twisted.internet.defer import ensureDeferred

from tests.replica.changing_group import ChangingGroup
from twisted_kv.consensus.types import TransferLeadership
from twisted_kv.replica.log.pending import LeadershipLost
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, Operation, Read, Write
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.slices import KEY_WORK
from twisted_kv.state_machine.transactions import TRANSACTION_RESULTS, TRANSACTIONS, Step, Transaction

NAMES = [f"{{tag}}/{number:03}" for number in range(1000)]
FIRST_AND_LAST = Read((NAMES[0], NAMES[-1]))

pytestmark = pytest.mark.knobs(slice_work=10 * KEY_WORK, step_work=KEY_WORK, deleted_keys=1)


class Deleting(ChangingGroup):
    """A group whose leader has deleted some of NAMES, in the middle of one entry."""

    def begin(self):
        self.leader = self.group.leader()
        self.follower = next(node for node in self.group.members if node != self.leader)
        self.replica = self.group.members[self.leader].replica
        self.replica.submit(GROUP_COMMANDS.encode(self.transaction([Step("p", name, "v") for name in NAMES])))
        last = self.replica.status().last
        self.wait_until(lambda: all(each.replica.applied > last for each in self.group.members.values()))
        self.deletion = self.transaction([Step("d", "{tag}/", end="{tag}0")])
        self.results = []
        self.replica.submit(GROUP_COMMANDS.encode(self.deletion)).addBoth(self.results.append)
        self.wait_until(lambda: self.keys(self.leader) < len(NAMES) - 50)
        assert self.keys(self.leader) > len(NAMES) - 100 and not self.results

    def transaction(self, steps):
        group, key = self.group, steps[0].key
        group.sequence += 1
        value, session = TRANSACTIONS.encode(Transaction((), tuple(steps))), group.sessions[shard_of(key, 4)]
        return Write((Operation("t", key, value, session, group.sequence, group.sequence),))

    def keys(self, node):
        """Return how many of NAMES a member has now."""
        return sum(name in copy.contents.keys for copy in self.group.machines[node].copies for name in NAMES)

    def wait_until(self, condition):
        for _ in range(1000):
            if condition():
                return
            self.group.advance(0.05)
        raise AssertionError("it has not happened")

    def check_end(self):
        """All members have applied the entry once, and the group still works."""
        members = self.group.members
        self.wait_until(lambda: not any(map(self.keys, members)))
        self.wait_until(lambda: {each.replica.applied for each in members.values()} == {self.replica.status().commit})
        (outcome,) = self.group.submit(self.deletion)
        assert TRANSACTION_RESULTS.decode(outcome.value).results == (len(NAMES),)
        self.group.put(1)
        assert len(self.group.digests()) == 1 and not self.group.failures


@pytest.fixture(params=["raft", "paxos"])
def deleting(make_group, request):
    made = Deleting(make_group(consensus=request.param, log_bytes_max=100_000))
    made.begin()
    return made


def test_the_leader_stays_and_commits_further_entries(deleting):
    before, later = deleting.replica.status(), []
    put = deleting.transaction([Step("p", "{tag}", "v")])
    deleting.replica.submit(GROUP_COMMANDS.encode(put)).addCallback(later.append)
    deleting.group.advance(1.5)
    now = deleting.replica.status()
    assert (now.term, now.commit, now.applied) == (before.term, before.commit + 1, before.applied) and not later
    deleting.wait_until(lambda: later)
    assert deleting.results and deleting.replica.is_leader and deleting.replica.soft_state.term == before.term


@pytest.mark.slow
def test_no_read_sees_a_part_of_the_entry(deleting):
    """Also one whose index was applied before the entry began."""
    answers, follower = [], deleting.group.members[deleting.follower].replica
    deleting.replica.read(FIRST_AND_LAST).addCallback(answers.append)
    follower.read_at(follower.applied, FIRST_AND_LAST).addCallback(answers.append)
    deleting.check_end()
    assert answers == [(Done(None), Done(None))] * 2


@pytest.mark.slow
def test_a_checkpoint_has_all_of_the_entry_or_nothing(deleting):
    group, node = deleting.group, deleting.follower
    running = group.members[node]._running
    written = ensureDeferred(running.checkpoints.write_up_to(running.replica.applied))
    deleting.wait_until(lambda: written.called)
    group.stop(node)
    group.network.cut.add(f"e{node}")
    group.start(node)
    group.advance(0.2)
    assert deleting.keys(node) in (0, len(NAMES))
    group.network.cut.clear()
    deleting.check_end()


@pytest.mark.slow
def test_a_member_that_stops_saves_nothing_of_the_entry(deleting):
    group, node = deleting.group, deleting.follower
    running = group.members[node]._running
    written = ensureDeferred(running.checkpoints.write_up_to(running.replica.applied)).addErrback(lambda _: "refused")
    running.replica.stop()
    left = deleting.keys(node)
    group.advance(0.5)
    assert 0 < left == deleting.keys(node) and written.result == "refused"
    group.stop(node)
    group.start(node)
    deleting.check_end()


@pytest.mark.slow
def test_the_leader_changes(deleting):
    deleting.replica.step(TransferLeadership(deleting.follower))
    deleting.group.advance(0.3)
    assert deleting.group.leader() == deleting.follower and deleting.keys(deleting.follower)
    assert deleting.results[0].check(LeadershipLost)
    deleting.check_end()


@pytest.mark.slow
def test_the_voters_change_right_after_the_entry(deleting):
    deleting.group.start(4, joins=True)
    assert 4 in deleting.change(deleting.admin.add(4, "e4")).incarnations
    deleting.check_end()


def test_a_snapshot_replaces_the_state_only_after_the_entry_and_its_reads(deleting):
    replica, events = deleting.group.members[deleting.follower].replica, []
    replica.read_at(replica.applied, FIRST_AND_LAST).addCallback(lambda _: events.append("read"))
    replica.begin_replacing().addCallback(lambda _: events.append(deleting.keys(deleting.follower)))
    deleting.wait_until(lambda: 0 in events)
    assert events == ["read", 0]
    replica.end_replacing(replica.applied)
    deleting.check_end()
