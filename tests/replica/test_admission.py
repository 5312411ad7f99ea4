"""A directory waits until a record names it: one of a new group, or one from the leader of an existing group."""

import shutil
from functools import partial

import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.logger import capturedLogs

from tests.replica.changing_group import ChangingGroup
from tests.replica.founding_explorer import explore
from tests.replica.member_group import GID, Group
from twisted_kv.errors import StartRefused, Unavailable
from twisted_kv.replica.membership.admission import WAITING_SECONDS, Admission
from twisted_kv.replica.membership.fencing import OTHER_GROUP
from twisted_kv.state_machine.configuration import empty_configuration
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.members import Membership, formed_members, read_membership
from twisted_kv.transport.peer_messages import HELLO, Hello
from twisted_kv.transport.protocol import PEER_HELLO


@pytest.fixture
def group(tmp_path):
    """Three servers, of which none is started yet."""
    made = Group(tmp_path, started=())
    yield made
    made.close()


def voters(group):
    """Return node → its voters, for the servers that have a record."""
    return {node: each.record.members.incarnations for node, each in group.members.items() if each.record.membership}


def wipe(group, node):
    group.stop(node)
    shutil.rmtree(group.path / str(node))
    group.start(node)


def reports(events):
    return [event["peers"] for event in events if event.get("event") == "peers_missing" and event["node"] == 1]


def test_a_group_forms_when_all_members_run(make_group):
    group = make_group()
    group.advance(0.5)
    directories = {node: member.record.incarnation for node, member in group.members.items()}
    assert voters(group) == dict.fromkeys(directories, directories)
    stored = [read_membership(member.parts.directory.log.identity()) for member in group.members.values()]
    assert stored == [group.members[1].record.membership] * 3


def test_a_group_does_not_form_while_a_member_is_missing(group, events):
    """That is logged with the reason, at growing intervals."""
    group.start(1)
    group.start(2)
    group.advance(WAITING_SECONDS - 0.5)
    assert reports(events) == []
    group.advance(1)
    assert reports(events) == ["node 3: no listener"]
    group.advance(8 * WAITING_SECONDS)
    assert len(reports(events)) == 1
    group.advance(2 * WAITING_SECONDS)
    assert len(reports(events)) == 2 and voters(group) == {}


def test_a_group_that_forms_soon_logs_no_missing_peers(group, events):
    group.start(1)
    group.advance(WAITING_SECONDS / 2)
    group.start(2)
    group.start(3)
    group.advance(2 * WAITING_SECONDS)
    assert len(voters(group)) == 3 and reports(events) == []


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        (Hello("group", 8, 1, "o", "raft", "waiting", None, (1, 2, 3)), "is node 1 of group 8"),
        (Hello("group", GID, 3, "o", "paxos", "waiting", None, (1, 2, 3)), "is node 3 of group 7 with paxos, not raft"),
        (Hello("group", GID, 2, "o", "raft", "waiting", None, (1, 2, 3)), "is node 2"),
        (Hello("group", GID, 3, "o", "raft", "waiting", None, (1, 3)), "lists the nodes 1, 3"),
        (Hello("group", GID, 3, "o", "raft", "member"), "is not ready"),
        (Hello("group", GID, 3, "o", "raft", "waiting"), "is starting, or has --join in place of --peer"),
    ],
)
def test_no_group_forms_with_a_server_that_has_other_options(group, events, other, reason):
    group.start(1)
    group.start(2)
    group.network.handlers["e3"] = {PEER_HELLO: lambda body: succeed(HELLO.encode(other))}
    group.advance(WAITING_SECONDS + 0.5)
    assert reports(events) == [f"node 3: e3 {reason}"] and voters(group) == {}


def test_a_founder_that_is_wiped_founds_no_second_group(make_group):
    """One server has the first record, and the third gets it from that."""
    group = make_group(started=())
    for node in (1, 2, 3):
        group.start(node)
    group.network.deaf.add(3)
    group.advance(0.5)
    assert voters(group).keys() == {1, 2}
    first = group.members[1].identity
    wipe(group, 1)
    group.advance(2)
    assert voters(group).keys() == {2}
    group.network.deaf.clear()
    group.advance(6)
    assert {member.identity for member in group.members.values()} == {first}
    assert all(member.status().voter for member in group.members.values())


@pytest.mark.parametrize("has_late_handshake", [False, True])
def test_the_late_answer_of_a_wiped_founder_is_dropped(group, has_late_handshake):
    """The server has told the next founder that it waits, and is a voter of that one."""
    group.start(2)
    on_handshake = partial(
        group.network.handlers["e2"][PEER_HELLO], HELLO.encode(Hello("group", GID, 1, "wiped", "raft", "waiting"))
    )
    on_handshake()
    late = Deferred()
    group.network.handlers["e1"] = {PEER_HELLO: lambda body: late}
    group.advance(0.2)
    group.start(3)
    directories = {node: member.record.incarnation for node, member in group.members.items()}
    group.start(1)
    group.network.deaf |= {2, 3}
    group.advance(0.5)
    former = Membership(formed_members({1: "wiped", **directories}, {}, "former"))
    if has_late_handshake:
        on_handshake()
    late.callback(HELLO.encode(Hello("group", GID, 1, "wiped", "raft", "member", former)))
    group.network.deaf.clear()
    group.advance(0.5)
    assert group.members[2].identity == group.members[1].identity != ""


def test_a_number_that_is_started_twice_makes_no_second_group_that_serves(group):
    """Nobody asks the second one, and its handshakes count for nothing."""
    group.start(2)
    group.start(3)
    group.start(1, path=group.path / "twin")
    twin = group.members.pop(1)
    del group.network.handlers["e1"]
    group.advance(3)
    assert twin.record.phase == "member" and voters(group) == {}
    group.start(1)
    group.advance(3)
    assert len({member.identity for member in group.members.values()} - {twin.identity}) == 1
    assert [failure.value.text for failure in group.failures] == [OTHER_GROUP]


def test_a_wiped_member_has_no_vote_before_the_leader_gives_it_one(make_group, events):
    """With one other server it is no majority."""
    group = make_group()
    group.initialize(3)
    group.stop(3)
    wipe(group, 1)
    group.advance(5)
    assert group.members[1].status().role == "forming" and not group.members[2].replica.is_leader
    assert "node 2: has a group with another directory of node 1" in reports(events)[0]
    group.start(3)
    group.advance(5)
    assert group.members[1].status().voter and len(group.digests()) == 1


def test_a_server_whose_number_was_removed_stops(make_group):
    changing = ChangingGroup(make_group())
    group = changing.group
    changing.change(changing.admin.remove(3))
    group.advance(1)
    group.failures.clear()
    wipe(group, 3)
    group.advance(1)
    [failure] = group.failures
    assert failure.check(StartRefused) and "--join and --node 4" in failure.value.text


def test_a_server_that_stops_while_it_waits_asks_nobody(group):
    group.start(1)
    group.advance(0.5)
    group.stop(1)
    assert group.clock.getDelayedCalls() == [] and group.failures == []


@pytest.mark.pure
@pytest.mark.parametrize(
    ("faults", "has_twin"),
    [
        pytest.param((), False, marks=pytest.mark.slow),
        pytest.param(("crash", "wipe"), False, marks=pytest.mark.long),
        pytest.param((), True, marks=pytest.mark.long),
    ],
)
def test_one_group_serves_in_every_order_of_events(faults, has_twin):
    states, bad_events = explore(faults, has_twin)
    assert bad_events is None and states > 30


@pytest.mark.pure
@pytest.mark.long
def test_the_explorer_finds_a_late_answer_that_is_not_dropped(monkeypatch):
    all_peers = property(lambda _: {1, 2, 3}, lambda _, nodes: None)
    monkeypatch.setattr(Admission, "_asked_since_founder", all_peers, raising=False)
    assert ("wipe", 1, 0) in explore(("wipe",))[1]


@pytest.mark.parametrize(("claimed_by", "forms"), [("", True), ("others", False), (None, True)])
def test_nobody_founds_a_gid_that_is_claimed(group, claimed_by, forms):
    """None: the controllers do not answer, as when the group is started before them."""
    claims = [claimed_by]

    def ask_controllers(verb, body, seconds):
        if claims[-1] is None:
            return fail(Unavailable("no controller answers"))
        return succeed(ConfigurationAnswer("", empty_configuration(1), claims[-1]))

    with capturedLogs() as logged:
        for node in (1, 2, 3):
            group.start(node, ask_controllers=ask_controllers)
        claims.append(None)
        group.advance(3)
    assert bool(voters(group)) is forms
    assert [event.get("event") for event in logged].count("gid_claimed") == (not forms)
    claims.append("")
    group.advance(3)
    assert len(voters(group)) == 3
