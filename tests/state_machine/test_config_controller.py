"""The state machine of the controllers: configurations, claims, sessions and stored rows."""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Any

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from tests.support.row_helpers import load_rows
from twisted_kv.common.codec import Malformed
from twisted_kv.state_machine.claims import GroupVoters
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdoptUsers,
    Done,
    ErrorOutcome,
    Expired,
    SetMembers,
)
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner, empty_configuration
from twisted_kv.state_machine.controller.config_controller import ConfigurationCreated, ControllerMachine
from twisted_kv.state_machine.controller.rebalance import rebalance
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    AdminCommand,
    Change,
    Claim,
    ConfigurationAnswer,
    Configured,
    CreateCluster,
    Join,
    Leave,
    Move,
    OpenAdminSession,
    QueryConfiguration,
    Readdress,
    RecordRestore,
    SetUser,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import InitCluster
from twisted_kv.state_machine.members import GroupMember, formed_members
from twisted_kv.state_machine.rows import MACHINE_SHARD, Row, batches_of
from twisted_kv.state_machine.settings import ReplicatedLimits
from twisted_kv.state_machine.status import MachineStatus
from twisted_kv.state_machine.users import User

SERVERS = {gid: tuple(f"tcp:10.0.{gid}.{node}:7000" for node in (1, 2, 3)) for gid in range(1, 30)}


class Cluster:
    """A ControllerMachine with one administrator; adds log indexes, sessions and sequence numbers.

    A second machine applies the same commands and is restarted from its rows after each; both must stay equal.
    """

    def __init__(self, shards: int = 10, **limits: int) -> None:
        self.limits = ReplicatedLimits(**limits)
        self.machine = ControllerMachine(limits=self.limits)
        self.shadow = ControllerMachine(limits=self.limits)
        self.store: dict[tuple[int, int, str, str], Any] = {}
        self.index = 0
        self.apply(CreateCluster("c" * 32, shards, 1000))
        self.session = self.apply(OpenAdminSession(b"admin")).value
        self.sequences = count(1)

    def apply(self, command: Any) -> Any:
        self.index += 1
        sealed = CONTROLLER_COMMANDS.encode(command)
        answer = self.machine.apply(self.index, sealed)
        assert self.shadow.apply(self.index, sealed) == answer
        self.restart_shadow()
        return answer

    def restart_shadow(self) -> None:
        changes = self.shadow.take_changes()
        assert changes.dropped == []
        for key, value in changes.rows.items():
            self.store.pop(key, None) if value is None else self.store.update({key: value})
        self.shadow = ControllerMachine(limits=self.limits)
        self.shadow.clear()
        rows = [Row(*key, value) for key, value in sorted(self.store.items())]
        assert all(row.shard == MACHINE_SHARD for row in rows)
        self.shadow.load(batches_of(rows[: len(rows) // 2]))
        load_rows(self.shadow, rows[len(rows) // 2 :])
        assert self.shadow.digest() == self.machine.digest()
        assert self.shadow.status() == self.machine.status()

    def administer(self, change: Change, caller: str = "", at: float = 0.0, pepper: bytes = b"") -> Any:
        sequence = next(self.sequences)
        return self.apply(AdminCommand(self.session, sequence, sequence, change, caller, at, pepper))

    def changed(self, change: Change) -> Configuration:
        answer = self.administer(change)
        assert isinstance(answer, Configured), answer
        assert answer.configuration == self.query(-1), "a change returns the newest configuration"
        return answer.configuration

    def refused(self, change: Change, error: str) -> None:
        """Request a change, and check that it is refused and changes nothing."""
        before = self.query(-1)
        answer = self.administer(change)
        assert isinstance(answer, ErrorOutcome) and answer.error == error, answer
        assert answer.text
        assert self.query(-1) is before

    def query(self, num: int) -> Configuration:
        answer = self.machine.query(QueryConfiguration(num))
        assert isinstance(answer, ConfigurationAnswer)
        return answer.configuration

    def check(self, *gids: int) -> None:
        """The function ``check`` of the course's test suite: these groups, with balanced shards."""
        configuration = self.query(-1)
        assert {*configuration.groups} == {*gids}
        if gids:
            owned = Counter(configuration.shards)
            assert {*owned} <= {*gids}
            assert max(owned[gid] for gid in gids) - min(owned[gid] for gid in gids) <= 1
        else:
            assert {*configuration.shards} == {0}


def join(*gids: int, servers: Mapping[int, tuple[str, ...]] = SERVERS, **identities: str) -> Join:
    named = tuple((int(name[1:]), identity) for name, identity in sorted(identities.items()))
    return Join(tuple((gid, servers.get(gid, (f"tcp:g{gid}:1",))) for gid in gids), named)


def moved(before: Configuration, after: Configuration) -> list[tuple[int, int]]:
    return [(old, new) for old, new in zip(before.shards, after.shards, strict=True) if old != new]


# ── the tests of the course's shard controller ─────────────────────────────────────────────────────


def test_basic_leave_and_join() -> None:
    cluster = Cluster()
    cluster.check()
    assert cluster.query(-1).num == 0
    assert cluster.changed(join(1)).num == 1
    cluster.check(1)
    configuration = cluster.changed(join(2))
    cluster.check(1, 2)
    assert dict(configuration.groups) == {1: SERVERS[1], 2: SERVERS[2]}
    cluster.changed(Leave((1,)))
    cluster.check(2)
    cluster.changed(Leave((2,)))
    cluster.check()


def test_historical_queries() -> None:
    """Configurations are numbered without gaps and never change, also not by a restart."""
    cluster = Cluster()
    seen = [cluster.query(0)]
    for change in (join(1), join(2), Move(0, 2), Leave((1,)), Leave((2,)), join(1)):
        seen.append(cluster.changed(change))
        assert [configuration.num for configuration in seen] == [*range(len(seen))], "consecutive"
        for machine in (cluster.machine, cluster.shadow):
            answers = [machine.query(QueryConfiguration(num)) for num in range(len(seen))]
            assert [answer.configuration for answer in answers] == seen


def test_a_restore_is_recorded_for_the_id_of_a_cluster_only() -> None:
    cluster = Cluster()
    for wrong in ("", "a" * 65, "two\nlines"):
        cluster.refused(RecordRestore(wrong), "BadRequest")
    assert cluster.changed(RecordRestore("a" * 32)).num == 0
    answers = [cluster.shadow.query(QueryConfiguration(-1, cluster=letter * 32)) for letter in "ab"]
    assert [answer.is_successor for answer in answers] == [True, False]


def test_move() -> None:
    """Each move to another owner creates a configuration, in which no other shard moves."""
    cluster = Cluster()
    cluster.changed(join(3))
    cluster.changed(join(4))
    for shard in range(10):
        before = cluster.query(-1)
        gid = 3 if shard < 5 else 4
        after = cluster.changed(Move(shard, gid))
        assert after.num == before.num + (before.shards[shard] != gid)
        assert len(moved(before, after)) <= 1
    assert cluster.query(-1).shards == (3,) * 5 + (4,) * 5
    cluster.changed(Move(5, 3))
    assert cluster.changed(Move(6, 3)).shards == (3,) * 7 + (4,) * 3, "a move does not rebalance"
    cluster.changed(Leave((3,)))
    cluster.changed(Leave((4,)))
    cluster.check()


@pytest.mark.slow
def test_concurrent_leave_and_join() -> None:
    """Ten and twenty administrators, whose changes are interleaved."""
    for workers in (10, 20):
        cluster = Cluster()
        sessions = [cluster.apply(OpenAdminSession(bytes([worker]))).value for worker in range(workers)]
        assert len({*sessions}) == workers
        gids = [100 + 10 * worker for worker in range(workers)]
        for step in range(3):
            for worker, gid in enumerate(gids):
                change = (join(gid + 1000), join(gid), Leave((gid + 1000,)))[step]
                assert isinstance(cluster.apply(AdminCommand(sessions[worker], step + 1, step + 1, change)), Configured)
        cluster.check(*gids)


def test_minimal_transfers_after_joins_and_leaves() -> None:
    """No shard moves between groups that stay."""
    cluster = Cluster(shards=128)
    for gid in range(1, 11):
        cluster.changed(join(gid))
    for gid in range(11, 16):
        before = cluster.query(-1)
        assert {new for _, new in moved(before, cluster.changed(join(gid)))} == {gid}
    for gid in range(11, 16):
        before = cluster.query(-1)
        assert {old for old, _ in moved(before, cluster.changed(Leave((gid,))))} == {gid}


def test_several_groups_in_one_call() -> None:
    """One configuration for all of them."""
    cluster = Cluster()
    assert cluster.changed(join(1, 2)).num == 1
    cluster.check(1, 2)
    assert cluster.changed(join(3)).num == 2
    assert cluster.query(-1).groups == {gid: SERVERS[gid] for gid in (1, 2, 3)}
    assert cluster.changed(Leave((1, 3))).num == 3
    cluster.check(2)
    cluster.changed(Leave((2,)))
    cluster.check()


def test_concurrent_joins_and_leaves_of_several() -> None:
    """Ten administrators with three groups each, two of which leave again."""
    cluster = Cluster()
    gids = range(1000, 1010)
    for gid in gids:
        cluster.changed(join(gid, gid + 1000, gid + 2000))
    for gid in reversed(gids):
        cluster.changed(Leave((gid + 1000, gid + 2000)))
    cluster.check(*gids)


def test_minimal_transfers_of_several() -> None:
    cluster = Cluster(shards=128)
    cluster.changed(join(*range(1, 11)))
    before = cluster.query(-1)
    joined = cluster.changed(join(*range(11, 16)))
    assert {new for _, new in moved(before, joined)} == {*range(11, 16)}
    left = cluster.changed(Leave((*range(11, 16),)))
    assert {old for old, _ in moved(joined, left)} == {*range(11, 16)}


def test_minimal_again() -> None:
    """At most 10/3 + 1 shards move, as in the course's test suite."""
    cluster = Cluster()
    cluster.changed(join(1))
    first = cluster.changed(join(2))
    second = cluster.changed(join(3))
    assert {new for _, new in moved(first, second)} == {3} and len(moved(first, second)) <= 4
    third = cluster.changed(Leave((1,)))
    assert {old for old, _ in moved(second, third)} == {1} and len(moved(second, third)) <= 4


def test_the_order_of_groups_in_a_request_does_not_change_the_configuration() -> None:
    """The order of groups in a request has no effect. All other tests here compare two replicas too (``Cluster``)."""
    orders = [(5, 3, 9, 1), (9, 1, 5, 3), (1, 3, 5, 9)]
    tables = set()
    for order in orders:
        cluster = Cluster(shards=128)
        cluster.changed(join(7))
        cluster.changed(join(*order))
        cluster.changed(Leave(order[:2]) if order[:2] == (5, 3) else Leave((3, 5)))
        tables.add((cluster.query(-1), cluster.machine.digest()))
    assert len({configuration for configuration, _ in tables}) == 1


# ── changes without effect, and refused changes ────────────────────────────────────────────────────


def test_an_identical_join_changes_nothing() -> None:
    cluster = Cluster()
    before = cluster.changed(join(1, 2))
    assert cluster.changed(join(2)) is before
    assert cluster.changed(join(1, 2)) is before
    assert cluster.changed(join()) is before


def test_an_identical_join_does_not_rebalance() -> None:
    cluster = Cluster()
    cluster.changed(join(1, 2))
    for shard in range(10):
        cluster.changed(Move(shard, 1))
    before = cluster.query(-1)
    assert cluster.changed(join(1, 2)) is before
    assert cluster.changed(Leave((8,))) is before
    assert cluster.changed(join(3)).num == before.num + 1
    cluster.check(1, 2, 3)


def test_a_join_may_contain_known_groups() -> None:
    cluster = Cluster()
    cluster.changed(join(1))
    configuration = cluster.changed(join(1, 2))
    cluster.check(1, 2)
    assert [(member.gid, member.joined) for member in configuration.members] == [(1, 1), (2, 2)]


GOOD = (9, SERVERS[9])


@pytest.mark.parametrize(
    ("groups", "error"),
    [
        ((GOOD, (1, ("tcp:elsewhere:1",))), "GroupExists"),
        ((GOOD, (1, SERVERS[1][::-1])), "GroupExists"),
        ((GOOD, (0, SERVERS[2])), "BadRequest"),
        ((GOOD, (-1, SERVERS[2])), "BadRequest"),
        ((GOOD, (2, ())), "BadRequest"),
        ((GOOD, (2, ("tcp:a:1", ""))), "BadRequest"),
        ((GOOD, GOOD), "BadRequest"),
        ((GOOD, (9, ("tcp:a:1",))), "BadRequest"),
    ],
)
def test_a_partly_invalid_join_changes_nothing(groups: Any, error: str) -> None:
    cluster = Cluster()
    cluster.changed(join(1))
    cluster.refused(Join(groups), error)
    cluster.refused(Join(groups[::-1], ((9, "identity"),)), error)
    assert cluster.changed(Join((GOOD,))).num == 2
    assert cluster.machine.query(QueryConfiguration(-1, 9)).claimed_by == "", "a refused join claims nothing"


def test_a_leave_of_unknown_gids_changes_nothing() -> None:
    """If some of them are known, these leave."""
    cluster = Cluster()
    before = cluster.changed(join(1, 2))
    assert cluster.changed(Leave((3, -7, 0))) is before
    assert cluster.changed(Leave(())) is before
    assert cluster.changed(Leave((3, 1, 1))).num == before.num + 1
    cluster.check(2)
    after = cluster.query(-1)
    assert cluster.changed(Leave((1,))) is after


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (Move(0, 7), "NoSuchGroup"),
        (Move(0, 0), "NoSuchGroup"),
        (Move(10, 1), "NoSuchShard"),
        (Move(-1, 1), "NoSuchShard"),
        (Readdress(7, ("tcp:a:1",)), "NoSuchGroup"),
        (Readdress(1, ()), "BadRequest"),
        (Readdress(1, ("",)), "BadRequest"),
    ],
)
def test_impossible_changes_are_refused(change: Change, error: str) -> None:
    cluster = Cluster()
    cluster.changed(join(1, 2))
    cluster.changed(Leave((2,)))
    cluster.refused(change, error)


def test_a_move_to_the_present_owner_changes_nothing() -> None:
    cluster = Cluster()
    before = cluster.changed(join(1, 2))
    assert cluster.changed(Move(0, before.shards[0])) is before


def test_readdress_moves_nothing() -> None:
    """It creates a configuration with new endpoints; the group stays the same member."""
    cluster = Cluster()
    before = cluster.changed(join(1, 2))
    assert cluster.changed(Readdress(1, SERVERS[1])) is before
    after = cluster.changed(Readdress(1, ("tcp:new:1",)))
    assert after.num == before.num + 1 and after.groups == {1: ("tcp:new:1",), 2: SERVERS[2]}
    assert (after.shards, after.holders, after.sources) == (before.shards, before.holders, before.sources)
    assert after.member(1) == GroupEntry(1, 1, ("tcp:new:1",))
    assert after.endpoints_of(ShardOwner(1, 1, 1)) == ("tcp:new:1",)
    cluster.refused(join(1), "GroupExists")


def test_a_group_that_left_can_be_readdressed() -> None:
    """Others may still have to copy its data."""
    cluster = Cluster()
    cluster.changed(join(1))
    before = cluster.changed(Leave((1,)))
    after = cluster.changed(Readdress(1, ("tcp:new:1",)))
    assert after.num == before.num + 1 and after.groups == {}
    assert after.endpoints_of(ShardOwner(1, 1, 1)) == ("tcp:new:1",)
    assert cluster.changed(Readdress(1, ("tcp:new:1",))) is after
    cluster.refused(Readdress(2, ("tcp:new:1",)), "NoSuchGroup")


def test_queries_by_number() -> None:
    """-1 and numbers that do not exist yet return the newest configuration."""
    cluster = Cluster()
    newest = cluster.changed(join(1))
    assert cluster.query(-1) is newest and cluster.query(1) is newest and cluster.query(10**15) is newest
    assert cluster.query(0) == empty_configuration(10, 1000)
    for num in (-2, -100):
        answer = cluster.machine.query(QueryConfiguration(num))
        assert isinstance(answer, ErrorOutcome) and answer.error == "BadRequest"


# ── previous owners ────────────────────────────────────────────────────────────────────────────────


def test_data_is_kept_when_all_groups_leave() -> None:
    cluster = Cluster()
    full = cluster.changed(join(1))
    without_groups = cluster.changed(Leave((1,)))
    assert without_groups.holders == full.holders and without_groups.former == full.members
    gained = cluster.changed(join(2))
    assert gained.sources == full.holders and gained.former == full.members
    assert gained.endpoints_of(ShardOwner(1, 1, 1)) == SERVERS[1]


def test_a_gid_can_join_again_with_other_servers() -> None:
    """They are another member, which copies the data from the previous servers."""
    cluster = Cluster()
    cluster.changed(join(1))
    cluster.changed(Leave((1,)))
    again = cluster.changed(Join(((1, ("tcp:new:1",)),)))
    assert again.members == (GroupEntry(1, 3, ("tcp:new:1",)),)
    assert again.holders == (ShardOwner(1, 3, 3),) * 10 and again.sources == (ShardOwner(1, 1, 1),) * 10
    assert again.former == (GroupEntry(1, 1, SERVERS[1]),)


# ── claims ─────────────────────────────────────────────────────────────────────────────────────────


def test_the_first_claim_stays() -> None:
    """Two groups of servers with one gid; claims create no configuration."""
    cluster = Cluster()
    before = cluster.changed(join(1, 2))
    assert cluster.machine.query(QueryConfiguration(-1, 1)).claimed_by == ""
    assert cluster.apply(Claim(1, 1, "first")) == Done("first")
    assert cluster.apply(Claim(1, 1, "second")) == Done("first")
    assert cluster.machine.query(QueryConfiguration(-1, 1)).claimed_by == "first"
    assert cluster.machine.query(QueryConfiguration(-1, 2)).claimed_by == ""
    assert cluster.query(-1) is before


def test_a_gid_that_joined_again_can_be_claimed_again() -> None:
    """The earlier member keeps its claim, for groups that are still at an older configuration."""
    cluster = Cluster()
    cluster.changed(join(1))
    cluster.apply(Claim(1, 1, "old"))
    cluster.changed(Leave((1,)))
    cluster.changed(Join(((1, ("tcp:new:1",)),)))
    assert cluster.apply(Claim(1, 3, "new")) == Done("new")
    claims = [cluster.machine.query(QueryConfiguration(num, 1)).claimed_by for num in range(4)]
    assert claims == ["", "old", "", "new"]
    assert cluster.apply(Claim(1, 1, "late")) == Done("old"), "also after it left"


def test_a_join_claims_the_gid_for_groups_that_answered() -> None:
    cluster = Cluster()
    cluster.changed(join(1, 2, g1="one", g5="nobody"))
    assert cluster.apply(Claim(1, 1, "other")) == Done("one")
    assert cluster.apply(Claim(2, 1, "two")) == Done("two")
    cluster.changed(join(1, 2, g1="thief", g2="thief"))
    assert cluster.machine.query(QueryConfiguration(-1, 1)).claimed_by == "one"
    assert cluster.machine.query(QueryConfiguration(-1, 2)).claimed_by == "two"


@pytest.mark.parametrize(
    ("claim", "error"),
    [
        (Claim(2, 1, "x"), "NoSuchGroup"),
        (Claim(1, 2, "x"), "NoSuchGroup"),
        (Claim(1, 0, "x"), "NoSuchGroup"),
        (Claim(1, -2, "x"), "NoSuchGroup"),
        (Claim(1, 99, "x"), "NoSuchGroup"),
        (Claim(1, -99, "x"), "NoSuchGroup"),
        (Claim(1, 1, ""), "BadRequest"),
    ],
)
def test_a_claim_of_a_group_that_never_joined_is_refused(claim: Claim, error: str) -> None:
    cluster = Cluster()
    cluster.changed(join(1))
    cluster.changed(Move(0, 1))
    cluster.changed(join(3))
    answer = cluster.apply(claim)
    assert isinstance(answer, ErrorOutcome) and answer.error == error


# ── creation of the cluster ────────────────────────────────────────────────────────────────────────


def test_changes_are_refused_before_the_cluster_is_created() -> None:
    machine = ControllerMachine()
    assert machine.tasks() == (InitCluster(),)
    session = machine.apply(1, CONTROLLER_COMMANDS.encode(OpenAdminSession(b"n")))
    assert isinstance(session, Done)
    early = CONTROLLER_COMMANDS.encode(AdminCommand(session.value, 1, 1, join(1)))
    answer = machine.apply(2, early)
    assert isinstance(answer, ErrorOutcome) and answer.error == "Unavailable"
    answer = machine.query(QueryConfiguration(-1))
    assert (answer.cluster, answer.configuration) == ("", empty_configuration())
    machine.apply(3, CONTROLLER_COMMANDS.encode(CreateCluster("id", 4, 100)))
    assert machine.tasks() == ()
    assert isinstance(machine.apply(4, early), Configured), "this refusal is not stored, so a retry is executed"


def test_each_new_configuration_causes_one_event() -> None:
    events: list[ConfigurationCreated] = []
    machine = ControllerMachine(events.append)
    changes = (join(1), join(1), Leave((1,)))
    commands = [
        CreateCluster("id", 4, 100),
        OpenAdminSession(b"n"),
        *(AdminCommand(1, n, n, change) for n, change in enumerate(changes, 1)),
    ]
    for index, command in enumerate(commands, 1):
        machine.apply(index, CONTROLLER_COMMANDS.encode(command))
    assert events == [ConfigurationCreated(1, (1,)), ConfigurationCreated(2, ())]


def test_the_cluster_id_never_changes_and_is_in_every_answer() -> None:
    """By it, groups recognise controllers that lost their data. So it must survive restarts."""
    cluster = Cluster()
    assert cluster.apply(CreateCluster("another", 99, 5)) == Done("c" * 32)
    assert cluster.query(-1) == empty_configuration(10, 1000)
    for machine in (cluster.machine, cluster.shadow):
        for num in (-1, 0, 7):
            assert machine.query(QueryConfiguration(num)).cluster == "c" * 32


def test_configurations_with_one_number_and_other_contents_differ() -> None:
    """By this, groups recognise controllers that were restored from an older state."""
    one, other = Cluster(), Cluster()
    one.changed(join(1))
    other.changed(Join(((1, ("tcp:new:1",)),)))
    assert one.query(1) != other.query(1) and one.machine.digest() != other.machine.digest()


@pytest.mark.parametrize(
    "found",
    [CreateCluster("", 1, 1), CreateCluster("c", 0, 1), CreateCluster("c", 4097, 1), CreateCluster("c", 1, 2**30)],
)
def test_a_cluster_with_invalid_settings_is_not_created(found: CreateCluster) -> None:
    machine = ControllerMachine()
    answer = machine.apply(1, CONTROLLER_COMMANDS.encode(found))
    assert isinstance(answer, ErrorOutcome) and answer.error == "BadRequest"
    assert machine.tasks() == (InitCluster(),)


def test_every_configuration_contains_the_limits() -> None:
    cluster = Cluster(shards=4)
    for change in (join(1), join(2), Move(0, 2), Readdress(1, ("tcp:x:1",)), Leave((1,))):
        configuration = cluster.changed(change)
        assert configuration.value_bytes_max == 1000 and len(configuration.shards) == 4


# ── at most once ───────────────────────────────────────────────────────────────────────────────────


def test_a_retried_change_makes_one_configuration() -> None:
    """A late retry of a move must not undo a later one."""
    cluster = Cluster()
    cluster.changed(join(1, 2))
    first = AdminCommand(cluster.session, 50, 50, Move(0, 2))
    made = cluster.apply(first)
    cluster.apply(AdminCommand(cluster.session, 51, 50, Move(0, 1)))
    assert cluster.apply(first) == made, "the stored result"
    assert cluster.query(-1).num == 3 and cluster.query(-1).shards[0] == 1


def test_recovered_controllers_use_no_session_number_again() -> None:
    """Lost ones may have given the next number to an administrator."""
    cluster = Cluster()
    members = formed_members({1: "a"}, {}).recovered(GroupMember(1, "b", ""), "recovered")
    assert cluster.apply(SetMembers(members)) == SetMembers(members)
    assert cluster.apply(OpenAdminSession(b"another")).value > 1 << 32
    assert cluster.apply(OpenAdminSession(b"admin")).value == cluster.session


@pytest.mark.parametrize("is_known", [True, False])
def test_groups_follow_the_users_of_recovered_controllers(is_known: bool) -> None:
    """A lost controller may have given them a later table, even the first one. They would ignore another one of the
    same version, so a user would keep the rights that an administrator has taken away."""
    bob, group, cluster = User("bob", reads=("",)), GroupMachine(1), Cluster()

    def follow() -> None:
        answer = cluster.machine.query(QueryConfiguration(-1, users=group.users.version))
        if answer.users is not None:
            group.apply(1, GROUP_COMMANDS.encode(AdoptUsers(answer.cluster, answer.users)))

    if is_known:
        cluster.changed(SetUser(bob))
        follow()
    later = cluster.machine.users.with_user(User("eve", admin=True))
    group.apply(1, GROUP_COMMANDS.encode(AdoptUsers(cluster.machine.status().cluster, later)))
    members = formed_members({1: "a"}, {}).recovered(GroupMember(1, "b", ""), "recovered")
    assert cluster.apply(SetMembers(members)) == SetMembers(members)
    follow()
    assert group.users == cluster.machine.users and group.users.users == ((bob,) if is_known else ())
    cluster.changed(SetUser(User("bob")))
    follow()
    assert group.users.users == (User("bob"),)


def test_a_refusal_is_final() -> None:
    """The retry stays refused, although the change would be possible now."""
    cluster = Cluster()
    cluster.changed(join(1))
    early = AdminCommand(cluster.session, 50, 50, Move(0, 2))
    refused = cluster.apply(early)
    assert isinstance(refused, ErrorOutcome)
    cluster.apply(AdminCommand(cluster.session, 51, 50, join(2)))
    assert cluster.apply(early) == refused


def test_another_change_with_a_used_sequence_is_refused() -> None:
    cluster = Cluster()
    cluster.apply(AdminCommand(cluster.session, 1, 1, join(1)))
    answer = cluster.apply(AdminCommand(cluster.session, 1, 1, join(2)))
    assert isinstance(answer, ErrorOutcome) and answer.error == "BadRequest"
    cluster.check(1)


def test_a_late_retry_is_not_executed_again() -> None:
    cluster = Cluster()
    first = AdminCommand(cluster.session, 1, 1, join(1))
    cluster.apply(first)
    cluster.apply(AdminCommand(cluster.session, 2, 2, Leave((1,))))
    assert cluster.apply(first) == Expired()
    assert cluster.apply(AdminCommand(99, 1, 1, join(1))) == Expired()
    cluster.check()


def test_the_same_nonce_opens_one_session() -> None:
    cluster = Cluster()
    assert cluster.apply(OpenAdminSession(b"admin")) == Done(cluster.session)
    assert cluster.machine.status().sessions == 1


def test_the_digest_includes_sessions() -> None:
    """Replicas that would answer a retry differently must not look equal."""
    cluster = Cluster()
    before = cluster.machine.digest()
    cluster.apply(OpenAdminSession(b"another"))
    assert cluster.machine.digest() != before


# ── rows ───────────────────────────────────────────────────────────────────────────────────────────


def test_queries_do_not_change_the_state() -> None:
    cluster = Cluster()
    cluster.changed(join(1))
    digest = cluster.machine.digest()
    cluster.machine.take_changes()
    for num in (-5, -1, 0, 1, 2):
        cluster.machine.query(QueryConfiguration(num, 1))
    assert cluster.machine.digest() == digest
    assert cluster.machine.take_changes().rows == {}


def test_a_checkpoint_writes_only_new_configurations() -> None:
    cluster = Cluster()
    cluster.changed(join(1))
    cluster.machine.take_changes()
    cluster.changed(join(2))
    spaces = Counter(space for _, _, space, _ in cluster.machine.take_changes().rows)
    assert spaces == {"configuration": 1, "session": 2, "audit": 1}


def test_configurations_are_stored_as_readable_text() -> None:
    cluster = Cluster()
    cluster.changed(join(1))
    text = cluster.store[MACHINE_SHARD, 0, "configuration", "0000000000000001"]
    assert isinstance(text, str) and "tcp:10.0.1.1:7000" in text


def test_clear_resets_the_state() -> None:
    cluster = Cluster()
    cluster.changed(join(1, g1="one"))
    cluster.machine.clear()
    assert cluster.machine.digest() == ControllerMachine().digest()
    assert cluster.machine.take_changes().rows == {}
    assert cluster.machine.status() == ControllerMachine().status()


@pytest.mark.parametrize("command", [b"", b"\x01junk", CONTROLLER_COMMANDS.encode(OpenAdminSession(b"n"))[:-1]])
def test_a_damaged_command_raises_malformed(command: bytes) -> None:
    with pytest.raises(Malformed):
        ControllerMachine().apply(1, command)


@pytest.mark.parametrize(
    "row",
    [
        Row(-1, 0, "configuration", "0000000000000002", "[2,[],[],[],[],[],1]"),
        Row(-1, 0, "configuration", "0000000000000001", "[1,"),
        Row(-1, 0, "configuration", "0000000000000001", b"[]"),
        Row(-1, 0, "wishes", "x", "y"),
    ],
    ids=["a gap", "cut short", "bytes", "unknown space"],
)
def test_damaged_rows_raise_malformed(row: Row) -> None:
    with pytest.raises(Malformed):
        load_rows(ControllerMachine(), [row])


def test_status() -> None:
    cluster = Cluster()
    cluster.changed(join(1))
    assert cluster.machine.status() == MachineStatus(cluster="c" * 32, configurations=1, sessions=1)


# ── comparison with a model ────────────────────────────────────────────────────────────────────────

GIDS = st.integers(0, 6)
PORTS = st.integers(0, 1)


def endpoints_at(gid: int, port: int) -> tuple[str, ...]:
    return (f"tcp:g{gid}:{port}",)


class ControllerComparison(RuleBasedStateMachine):
    """Compares the controller with a simple model: groups as a dict, owners as a list."""

    def __init__(self) -> None:
        super().__init__()
        self.cluster = Cluster(shards=5)
        self.groups: dict[int, tuple[str, ...]] = {}
        self.history: list[Configuration] = [self.cluster.query(0)]
        self.texts = [repr(self.history[0])]

    def owners(self, change: Change, groups: dict[int, tuple[str, ...]], error: str, rebalanced: bool) -> None:
        """Request a change, and compare the result with the model: an error, or these groups."""
        if error:
            self.cluster.refused(change, error)
            return
        before, after = self.history[-1], self.cluster.changed(change)
        assert after.groups == groups and [*after.groups] == sorted(groups)
        if groups == self.groups and not isinstance(change, Move):
            assert after is before
        if rebalanced and groups.keys() != self.groups.keys():
            assert after.shards == rebalance(before.shards, sorted(groups))
        elif not isinstance(change, Move):
            assert after.shards == before.shards
        if after is not before:
            self.history.append(after)
            self.texts.append(repr(after))
        self.groups = groups

    @rule(parts=st.dictionaries(GIDS, PORTS, max_size=3))
    def join(self, parts: dict[int, int]) -> None:
        asked = {gid: endpoints_at(gid, port) for gid, port in parts.items()}
        known = any(self.groups.get(gid, endpoints) != endpoints for gid, endpoints in asked.items())
        error = "BadRequest" if 0 in asked else "GroupExists" if known else ""
        self.owners(Join(tuple(asked.items())), {**self.groups, **asked}, error, rebalanced=True)

    @rule(gids=st.lists(GIDS, max_size=3))
    def leave(self, gids: Sequence[int]) -> None:
        staying = {gid: endpoints for gid, endpoints in self.groups.items() if gid not in gids}
        self.owners(Leave(tuple(gids)), staying, "", rebalanced=True)

    @rule(shard=st.integers(-1, 5), gid=GIDS)
    def move(self, shard: int, gid: int) -> None:
        before = self.history[-1]
        error = "NoSuchShard" if not 0 <= shard < 5 else "NoSuchGroup" if gid not in self.groups else ""
        self.owners(Move(shard, gid), self.groups, error, rebalanced=False)
        after = self.cluster.query(-1)
        if not error:
            assert moved(before, after) == ([] if before.shards[shard] == gid else [(before.shards[shard], gid)])
            assert after.shards[shard] == gid

    @rule(gid=GIDS, port=PORTS)
    def readdress(self, gid: int, port: int) -> None:
        change = Readdress(gid, endpoints_at(gid, port))
        if gid in self.groups:
            self.owners(change, {**self.groups, gid: endpoints_at(gid, port)}, "", rebalanced=False)
        elif not any(member.gid == gid for member in self.history[-1].former):
            self.owners(change, self.groups, "NoSuchGroup", rebalanced=False)

    @invariant()
    def history_is_never_rewritten(self) -> None:
        """Neither the values nor the returned objects change."""
        assert [self.cluster.query(num) for num in range(len(self.history))] == self.history
        assert [repr(configuration) for configuration in self.history] == self.texts
        assert self.cluster.query(-1) is self.history[-1]

    @invariant()
    def holders_and_sources_follow_from_the_owners(self) -> None:
        """They can be derived from the owners in all configurations."""
        newest = self.history[-1]
        for shard in range(5):
            history: list[ShardOwner] = []
            for configuration in self.history:
                member = configuration.member(configuration.shards[shard])
                if member is not None and (
                    not history or (history[-1].gid, history[-1].joined) != (member.gid, member.joined)
                ):
                    history.append(ShardOwner(member.gid, member.joined, configuration.num))
            assert newest.holders[shard] == (history[-1] if history else None)
            assert newest.sources[shard] == (history[-2] if len(history) > 1 else None)

    @invariant()
    def former_members_are_complete(self) -> None:
        """``former`` has exactly the groups that left, with their last endpoints."""
        newest = self.history[-1]
        named = {(member.gid, member.joined) for past in self.history for member in past.members}
        listed = {(member.gid, member.joined) for member in newest.members}
        assert sorted((member.gid, member.joined) for member in newest.former) == sorted(named - listed)
        for member in newest.former:
            lists = [
                known.endpoints
                for past in self.history
                for known in past.members
                if known.gid == member.gid and known.joined == member.joined
            ]
            assert member.endpoints == lists[-1]


@pytest.mark.slow
def test_the_controller_equals_a_model() -> None:
    """Any changes in any order; a second machine is restarted after each."""
    run_state_machine_as_test(
        ControllerComparison, settings=settings(max_examples=40, stateful_step_count=25, deadline=None)
    )


def test_the_claim_of_a_group_of_another_cluster_can_be_deleted() -> None:
    """It was joined by mistake and never applied a configuration. Then servers of this cluster can claim the gid."""
    cluster = Cluster()
    cluster.changed(join(1, g1="theirs"))
    cluster.changed(Readdress(1, ("tcp:new:1",)))
    assert cluster.apply(Claim(1, 1, "ours")) == Done("theirs")
    for sequence, disclaimed, claimant in ((90, "somebody else", "theirs"), (91, "theirs", "ours")):
        change = Readdress(1, (f"tcp:new:{sequence}",))
        cluster.apply(AdminCommand(cluster.session, sequence, sequence, change, disclaimed=disclaimed))
        assert cluster.apply(Claim(1, 1, "ours")) == Done(claimant)


def test_a_recovered_group_gets_the_claim_of_the_one_before() -> None:
    """At once, so that no server that comes back can claim the gid again. Groups see it in the next configuration."""
    cluster = Cluster()
    cluster.changed(join(1, g1="before"))
    change = AdminCommand(cluster.session, 89, 89, Readdress(1, ("tcp:new:1",)), disclaimed="before", claimant="after")
    for sequence in (90, 91):
        # The second time the endpoints are the same, and nobody has the claim any more.
        configured = cluster.apply(msgspec.structs.replace(change, sequence=sequence, floor=sequence))
        assert configured.configuration.num == 2
        assert cluster.apply(Claim(1, 1, "before")) == Done("after")
    again = msgspec.structs.replace(change, sequence=92, floor=92, disclaimed="after", claimant="last")
    assert cluster.apply(again).configuration.num == 3, "also if the endpoints are the same"


def test_a_group_recovered_from_an_old_directory_is_refused() -> None:
    """The directory of a server that was replaced does not contain that. The controllers know the later voters."""
    cluster = Cluster()
    cluster.changed(join(1, g1="before"))
    later = GroupVoters(3, ((2, "tcp:b:1"), (4, "")))
    assert cluster.apply(Claim(1, 1, "before", voters=later)) == Done("before")
    change = AdminCommand(cluster.session, 89, 89, Readdress(1, ("tcp:new:1",)), disclaimed="before", claimant="after")
    newest = cluster.machine.query(QueryConfiguration(-1, 1))
    refused = cluster.apply(msgspec.structs.replace(change, known_epoch=2))
    assert isinstance(refused, ErrorOutcome) and "node 2 at tcp:b:1, node 4" in refused.text
    assert cluster.machine.query(QueryConfiguration(-1, 1)) == newest
    for sequence, epoch, claimant in ((90, 3, "after"), (91, None, "last")):
        given = {"sequence": sequence, "floor": sequence, "known_epoch": epoch, "claimant": claimant}
        assert isinstance(cluster.apply(msgspec.structs.replace(change, **given)), Configured)
        change = msgspec.structs.replace(change, disclaimed=claimant)
        assert cluster.apply(Claim(1, 1, claimant, voters=GroupVoters(1000000, ()))) == Done(claimant)


def test_the_controllers_ask_for_voters_that_they_lack() -> None:
    """Only the group with the claim."""
    cluster = Cluster()
    cluster.changed(join(1, g1="ours"))
    query = QueryConfiguration(-1, 1, identity="ours", epoch=2)
    claim = Claim(1, 1, "ours", voters=GroupVoters(2))
    assert cluster.machine.query(query).lacks_voters
    assert not cluster.machine.query(msgspec.structs.replace(query, identity="theirs")).lacks_voters
    cluster.apply(claim)
    assert not cluster.machine.query(query).lacks_voters
