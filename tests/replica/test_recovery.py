"""A group that has lost its majority continues with one directory, with both cores."""

from random import Random

import pytest
from msgspec.structs import replace

from tests.replica.changing_group import ChangingGroup
from tests.replica.member_group import CONFIGURATION, Group
from twisted_kv.consensus.types import Entry, HardState, Position, Restored
from twisted_kv.errors import StartRefused
from twisted_kv.replica.membership.recovery import Survivor, check_survivors, read_survivor, recover, save_recovery
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Configure, Done, Operation, SetMembers, Write
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.members import RECOVERY_EPOCHS, GroupMember, Membership, formed_members, read_membership
from twisted_kv.storage.directory import open_directory

VOTERS = {node: f"i{node}" for node in range(1, 6)}
FOUNDED = formed_members(VOTERS, {}, "founded")


@pytest.fixture(params=["raft", "paxos"])
def changing(make_group, request):
    return ChangingGroup(make_group(consensus=request.param))


def recover_from(group, *nodes):
    """Recover the group from the directories of these nodes, which are stopped."""
    paths = [str(group.path / str(node)) for node in nodes]
    directories = [open_directory(path, synchronous="OFF", ballast_bytes=0) for path in paths]
    try:
        survivors = [read_survivor(path, each.log, each.data) for path, each in zip(paths, directories, strict=True)]
        check_survivors(survivors)
        recovery = recover(survivors, f"{len(group.machines):032x}", f"recovered {len(group.machines)}")
        save_recovery(directories[survivors.index(recovery.survivor)].log, recovery)
        return recovery.survivor.node
    finally:
        for directory in directories:
            directory.close()


def confirm(group):
    """Apply the configuration that the controllers create when they give the claim to the recovered group."""
    leader = group.leader()
    assert group.machines[leader].serving == frozenset()
    present = group.machines[leader].configuration
    assert group.submit(Configure("C", replace(present, num=present.num + 1), True)) == Done(True)
    assert len(group.machines[leader].serving) == len(CONFIGURATION.shards)


def lose_majority(group, survivor=3, joins=False):
    """Stop all servers, and continue with one of them."""
    for node in list(group.members):
        group.stop(node)
    assert recover_from(group, survivor) == survivor
    group.start(survivor, joins=joins)
    confirm(group)


@pytest.mark.slow
def test_one_of_three_continues_and_the_group_grows(changing):
    group = changing.group
    group.advance(1)
    lose_majority(group)
    group.put(3)
    for node in (4, 5):
        group.start(node, joins=True)
        members = changing.change(changing.admin.add(node, f"e{node}"))
    assert sorted(members.incarnations) == [3, 4, 5]
    group.put(3)
    group.advance(1)
    assert len(group.digests()) == 1


@pytest.mark.slow
def test_a_majority_that_comes_back_is_excluded(changing):
    """Its servers ask the others when they start. Their data stay: they may have writes that were lost."""
    group = changing.group
    lose_majority(group)
    for _ in range(2):
        for node in (1, 2):
            try:
                group.start(node)
            except StartRefused as refused:
                group.failures.append(refused)
        group.advance(2)
        assert len(group.failures) == 2
        assert all("recovered without this server" in str(failure) for failure in group.failures)
        group.failures.clear()
    directory = open_directory(str(group.path / "1"), synchronous="OFF", ballast_bytes=0)
    assert len(directory.log.restore().entries) > 3
    directory.close()
    group.members = {3: group.members[3]}
    group.put(1)


def test_a_server_with_an_empty_directory_needs_a_new_number(changing):
    """With its old options it finds that its number was removed."""
    group = changing.group
    lose_majority(group)
    group.start(1, path=group.path / "wiped")
    group.advance(5)
    [failure] = group.failures
    assert "an empty directory, --join and --node 4" in str(failure)
    group.members = {3: group.members[3]}
    group.put(1)


@pytest.mark.slow
def test_a_group_with_other_members_is_recovered_again(changing):
    """From a server that was added after the first recovery."""
    group = changing.group
    lose_majority(group)
    for node in (4, 5):
        group.start(node, joins=True)
        changing.change(changing.admin.add(node, f"e{node}"))
    group.put(2)
    group.advance(1)
    lose_majority(group, 4, joins=True)
    group.put(2)
    assert changing.epochs() == {4: 2 * RECOVERY_EPOCHS}
    assert len(group.members[4].record.members.former_identities) == 2


# ── which directory, and which entries ─────────────────────────────────────────────────────────────


def survivor(node, entries, consensus="raft", position=(0, 0), promised=9, vote=0, facts=()):
    """Return a directory with entries given as (index, term)."""
    identity = {"kind": "group", "gid": "7", "node": str(node), "consensus": consensus}
    identity |= {"incarnation": VOTERS[node], **Membership(FOUNDED).facts}
    listed = tuple(Entry(index, term, (b"%d/%d" % (index, term),)) for index, term in entries)
    restored = Restored(HardState(promised, vote), Position(*position), listed)
    return Survivor(f"d{node}", identity | dict(facts), restored, Position(*position))


def places(recovery):
    return [(entry.index, entry.term if entry.commands else None) for entry in recovery.entries[:-1]]


def test_raft_continues_the_log_with_the_last_term():
    """A longer log of an earlier term may lack committed entries."""
    longer, later = survivor(1, [(1, 1), (2, 1), (3, 1)]), survivor(2, [(1, 1), (2, 4)])
    recovery = recover([longer, later], "new", "identity")
    assert recovery.survivor is later
    [end] = recovery.entries
    assert (end.index, end.term, recovery.hard_state) == (3, 10, HardState(10, 0))
    [command] = end.commands
    members = GROUP_COMMANDS.decode(command).members
    assert members.voters == (GroupMember(2, "new", ""),)
    assert (members.num, members.epoch, members.last_node) == (1, RECOVERY_EPOCHS, 5)
    assert read_membership(recovery.facts) == Membership(members, (3, 10), (3, 10))


def test_paxos_combines_the_slots_of_all_directories():
    """A slot may have been decided by one of them and the lost ones. A value with a lower ballot was not decided."""
    one = survivor(1, [(3, 2001), (4, 1001), (6, 2001)], "paxos", position=(2, 0), promised=3002)
    two = survivor(2, [(1, 1001), (2, 1001), (3, 1001), (4, 2001)], "paxos")
    recovery = recover([one, two], "new", "identity")
    assert recovery.survivor is one
    assert places(recovery) == [(3, 2001), (4, 2001)], "without slot 5, slot 6 could execute a write that had failed"
    assert recovery.empty_slots == (5,)
    assert recovery.hard_state == HardState(4001, 5), "all slots count as decided"


@pytest.mark.parametrize(
    ("later", "earlier", "combined"),
    [
        # What follows the start of the later epoch, slot 3, in a directory of the earlier one is void.
        ([(1, 1001), (3, 1001), (4, 2001)], [(1, 1001), (2, 1001), (4, 1001), (5, 1001)], [1001, 1001, 1001, 2001]),
        # The first server has only heard of the later epoch.
        ([(2, 1001)], [(1, 1001), (3, 1001)], [1001, 1001, 1001]),
    ],
)
def test_paxos_combines_the_slots_of_two_epochs(later, earlier, combined):
    """A server may have begun the later one while it lacked slots that were decided before."""
    facts = Membership(FOUNDED.without(5), (3, 1001), (3, 1001)).facts
    directories = [survivor(1, later, "paxos", facts=facts), survivor(2, earlier, "paxos", vote=5)]
    recovery = recover(directories, "new", "identity")
    assert places(recovery) == list(enumerate(combined, 1)) and recovery.empty_slots == ()


def test_paxos_uses_a_slot_of_a_server_that_has_heard_of_much_later_voters():
    """To replace one server takes two epochs."""
    now = FOUNDED.with_learner(GroupMember(6, "i6", "e6")).with_voter(6).without(5)
    facts = Membership(now, (9, 1001), (9, 1001)).facts
    one = survivor(1, [(1, 1001), (3, 1001)], "paxos")
    two = survivor(2, [(1, 1001), (2, 1001), (3, 1001)], "paxos", vote=3, facts=facts)
    assert recover([one, two], "new", "identity").empty_slots == ()


def test_paxos_does_not_continue_with_a_server_whose_missing_slots_are_too_old():
    """Those of the directory that has them do not count for it: they may be void in its epoch."""
    one = FOUNDED.without(5)
    facts = [Membership(one.without(4), (9, 1001), (9, 1001)).facts]
    facts.append(Membership(one, (7, 1001), (7, 1001)).facts)
    copying = survivor(1, [(9, 1001)], "paxos", position=(2, 0), facts=facts[0])
    complete = survivor(2, [(7, 1001), (8, 1001)], "paxos", position=(6, 0), vote=8, facts=facts[1])
    old = survivor(3, [(index, 1001) for index in range(1, 7)], "paxos", vote=6)
    for directories in ([copying, complete], [copying, complete, old]):
        recovery = recover(directories, "new", "identity")
        assert recovery.survivor is complete and recovery.empty_slots == ()


def test_a_slot_that_is_known_to_be_decided_keeps_its_value():
    """A value that was learned is stored with the ballot of its proposal, which may be a lower one."""
    one = survivor(1, [(1, 1001), (2, 1001)], "paxos", vote=2)
    two = survivor(2, [(1, 1001), (2, 2002)], "paxos")
    for directories in ([one, two], [two, one]):
        assert places(recover(directories, "new", "identity")) == [(1, 1001), (2, 1001)]


def test_entries_after_the_end_of_an_epoch_stay_void():
    """A majority may have them, but no server has applied them (state_machine/members)."""
    following = FOUNDED.without(5)
    last = Entry(2, 1, (GROUP_COMMANDS.encode(SetMembers(following)),))
    directory = survivor(1, [(1, 1)])
    facts = directory.facts
    entries = (Entry(1, 1), last, Entry(3, 1, (b"void",)))
    ended = Survivor("d", facts, Restored(HardState(1, 1), Position(), entries), Position())
    recovery = recover([ended], "new", "identity")
    assert ended.last == Position(2, 1)
    assert [entry.index for entry in recovery.entries] == [3]
    assert GROUP_COMMANDS.decode(recovery.entries[0].commands[0]).members.num == following.num + 1


def test_the_directory_of_the_last_epoch_is_used():
    """Unless it lacks the entry that began the epoch: it has only heard of it."""
    members = FOUNDED.without(5)
    facts = Membership(members, (2, 1), (2, 1)).facts
    earlier = survivor(1, [(1, 1), (2, 3), (3, 3)])
    assert recover([earlier, later := survivor(2, [(1, 1), (2, 1)], facts=facts)], "n", "i").survivor is later
    assert recover([earlier, survivor(2, [(1, 1)], facts=facts)], "n", "i").survivor is earlier


def test_entries_of_a_former_leader_do_not_count_as_those_of_the_next_epoch():
    """They were never committed, but reach as far as the entry that has begun the epoch."""
    facts = Membership(FOUNDED.without(5), (3, 3), (3, 3)).facts
    former = survivor(1, [(1, 1), (2, 1), (3, 1)], facts=facts)
    behind = survivor(2, [(1, 1), (2, 3)])
    assert recover([former, behind], "new", "identity").survivor is behind


@pytest.mark.parametrize(
    ("directories", "text"),
    [
        (
            [survivor(1, []), survivor(2, [], facts=Membership(replace(FOUNDED, identity="other")).facts)],
            "d1 and d2 belong to different groups",
        ),
        ([survivor(1, []), survivor(2, [], facts={"gid": "8"})], "d1 and d2 belong to different groups"),
        (
            [survivor(1, []), survivor(2, [], facts=Membership(FOUNDED.recovered(FOUNDED.voters[1], "new")).facts)],
            "d2 was recovered already",
        ),
        ([survivor(1, []), survivor(1, [])], "both belong to node 1"),
        ([survivor(node, []) for node in (1, 2, 5)], "nodes 1, 2, 5 are a majority"),
    ],
)
def test_other_directories_are_refused(directories, text):
    with pytest.raises(StartRefused, match=text):
        check_survivors(directories)


def test_a_majority_counts_if_the_group_was_recovered_without_it():
    directories = [survivor(node, [], facts={"excluded": "another identity"}) for node in (1, 2, 5)]
    with pytest.raises(StartRefused, match=r"the group was recovered without d1: .* add --again"):
        check_survivors(directories)
    check_survivors(directories, again=True)
    assert recover(directories, "new", "identity").facts["excluded"] == ""


def test_a_second_recovery_of_the_same_directory_names_the_next_step():
    facts = Membership(FOUNDED.recovered(FOUNDED.voters[0], "recovered"), (2, 1), (2, 1)).facts
    directories = [survivor(1, [(1, 1), (2, 1)], facts=facts)]
    with pytest.raises(StartRefused, match=r"d1 was recovered already: start its server; .* readdress"):
        check_survivors(directories)
    check_survivors(directories, again=True)


def test_the_directory_of_a_removed_server_is_refused():
    """It may be the newest one by its log, but the others have gone on without it."""
    facts = Membership(FOUNDED.without(1), (2, 1), (2, 1)).facts
    with pytest.raises(StartRefused, match="d1 belongs to node 1, which was removed from the group"):
        check_survivors([survivor(1, [(1, 1), (2, 1)], facts=facts)])


def test_unusable_directories_are_refused():
    with pytest.raises(StartRefused, match="never belonged"):
        Survivor("d1", {"node": "1"}, Restored(), Position())
    with pytest.raises(StartRefused, match="is an older copy"):
        survivor(1, [], facts={"outdated": "7"})
    check_survivors([survivor(1, []), survivor(2, [])])


def applied_keys(machine):
    """Return key → number of its last write, as a member has applied it."""
    found = [(name, copy.contents.keys.get(name)) for copy in machine.shard_table for name in ("k0", "k1", "k2")]
    return {name: int(value[1:]) for name, value in found if value is not None}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4, 8))
@pytest.mark.parametrize("consensus", ["raft", "paxos"])
def test_nothing_that_a_directory_had_applied_is_lost(tmp_path, consensus, seed):
    """Two of five are left. Before, others were disconnected in turn, so that each of them lacks something."""
    random = Random(seed)
    group = Group(tmp_path, size=5, consensus=consensus, log_bytes_max=random.choice([-1, 1]))
    group.initialize(2)
    for _ in range(6):
        group.network.cut = {f"e{node}" for node in random.sample(range(1, 6), random.randint(0, 2))}
        group.advance(3)  # a leader that was disconnected steps down
        group.put(random.randint(1, 3))
    leader = group.members[group.leader()].replica
    for number in range(100, 110):
        write = Write((Operation("p", "k0", f"v{number}", group.sessions[shard_of("k0", 4)], number, number),))
        leader.submit(GROUP_COMMANDS.encode(write)).addErrback(lambda _: None)
        group.advance(random.choice([0, 0.01, 0.02]))
    had = {node: applied_keys(machine) for node, machine in group.machines.items()}
    for node in list(group.members):
        group.members[node].replica.stop()
    for node in list(group.members):
        group.stop(node)
    group.network.cut.clear()
    left = random.sample(range(1, 6), 2)
    node = recover_from(group, *left)
    group.start(node)
    group.leader()
    found = applied_keys(group.machines[node])
    for each in left:
        assert all(found[key] >= number for key, number in had[each].items()), (left, node)
    confirm(group)
    group.close()
