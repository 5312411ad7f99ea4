"""Request handlers of a controller: forwarding to the leader, and long polls for the next configuration."""

import msgspec
import pytest
from twisted.internet.task import Clock

from tests.replica.handler_fakes import FakeReplica, decoded
from tests.support.handler_context import context_of
from twisted_kv.common.constants import CONFIGURATION_POLL_SECONDS
from twisted_kv.consensus.types import NOBODY, NotLeader, Role, SoftState
from twisted_kv.interfaces import LostAnswer, NotSent
from twisted_kv.replica.handlers.controller_handlers import ControllerHandlers
from twisted_kv.replica.handlers.group_reports import LOST_SECONDS, REPORT_SECONDS
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.controller_commands import (
    ADMIN_COMMANDS,
    AUDIT_QUERIES,
    CONFIGURATION_QUERIES,
    CONTROLLER_COMMANDS,
    USER_QUERIES,
    AdminCommand,
    Audited,
    Claim,
    ConfigurationAnswer,
    Configured,
    EndEpoch,
    Leave,
    Move,
    OpenAdminSession,
    QueryAudit,
    QueryConfiguration,
    QueryUsers,
    Readdress,
)
from twisted_kv.state_machine.members import GroupMember, Members, Membership
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport.protocol import Busy, ErrorAnswer, NotLeading, Unsettled, WrongCluster


@pytest.fixture
def replica():
    return FakeReplica()


@pytest.fixture
def controller(replica):
    return ControllerHandlers(
        context_of(lambda: replica, gid=0, cluster=str), {1: "e1", 2: "e2"}, replica, lambda: 1000.5
    ).handlers


def test_requests_for_the_next_configuration_are_counted(replica):
    """Answered, rejected and abandoned ones."""
    counts, waits = Stats(), LongPolls(Clock())
    handlers = ControllerHandlers(
        context_of(lambda: replica, gid=0, long_polls=waits, stats=counts, cluster=str),
        {1: "e1", 2: "e2"},
        replica,
        float,
    ).handlers
    replica.answer = replica.held = ConfigurationAnswer("C", Configuration(num=1), "")
    replica.soft_state = SoftState(Role.LEADER, 1, 1)
    handlers["ctl_next"](CONFIGURATION_QUERIES.encode(QueryConfiguration(1)))
    handlers["ctl_next"](b"nonsense")
    handlers["ctl_next"](CONFIGURATION_QUERIES.encode(QueryConfiguration(2)))
    waits.close()
    assert counts.answers == {
        ("ctl_next", ConfigurationAnswer): 1,
        ("ctl_next", ErrorAnswer): 1,
        ("ctl_next", NotLeading): 1,
    }


QUERY = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1))


def test_a_follower_forwards_requests_to_the_leader(controller, replica):
    """A client may have the address of one controller only. A forwarded request is not forwarded again."""
    replica.error = NotLeader(2)
    replica.held = replica.leader_answer = ConfigurationAnswer("C", Configuration(), "")
    assert decoded(controller["ctl_query"](QUERY)) == replica.leader_answer
    assert replica.leader_calls == [("e2", "peer_ctl_query", QUERY)]
    assert decoded(controller["peer_ctl_query"](QUERY)) == NotLeading(1, 2)
    assert len(replica.leader_calls) == 1


@pytest.mark.parametrize(("error", "answer"), [(NotSent("no"), NotLeading(1, 2)), (LostAnswer("?"), Unsettled(1, 2))])
def test_answers_when_the_leader_does_not_answer(controller, replica, error, answer):
    """Scenario 20: the outcome of a change that may have reached the leader is unknown."""
    replica.error, replica.leader_answer = NotLeader(2), error
    assert decoded(controller["ctl_query"](QUERY)) == answer


@pytest.mark.parametrize("foreign", [ConfigurationAnswer("other", Configuration(), ""), WrongCluster(1, "other", "C")])
def test_the_answer_of_another_cluster_at_the_address_of_the_leader_is_not_passed_on(controller, replica, foreign):
    replica.held = ConfigurationAnswer("C", Configuration(), "")
    replica.error, replica.leader_answer = NotLeader(2), foreign
    assert decoded(controller["ctl_query"](QUERY)) == NotLeading(1, 2)


def test_nothing_is_forwarded_to_a_leader_that_was_removed(controller, replica):
    """A controller that missed the change names it until it has begun the new epoch."""
    replica.soft_state, replica.error = SoftState(Role.FOLLOWER, 1, 3), NotLeader(3)
    assert decoded(controller["ctl_query"](QUERY)) == NotLeading(1, 3)


def test_busy_until_the_cluster_is_created(controller, replica):
    query = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1))
    replica.answer = ConfigurationAnswer("", Configuration(), "")
    assert isinstance(decoded(controller["ctl_query"](query)), Busy)
    replica.answer = ConfigurationAnswer("C", Configuration(), "")
    assert decoded(controller["ctl_query"](query)).cluster == "C"


class ConfigurationRequest:
    """A request for the configuration ``num`` to a controller whose newest configuration is 1."""

    def __init__(self, replica, num=2):
        self.clock = Clock()
        self.replica = replica
        self.waits = LongPolls(self.clock)
        handlers = ControllerHandlers(
            context_of(lambda: replica, gid=0, long_polls=self.waits, cluster=str), {1: "e1", 2: "e2"}, replica, float
        ).handlers
        replica.held = replica.answer = ConfigurationAnswer("C", Configuration(num=1), "")
        self.answered = handlers["ctl_next"](CONFIGURATION_QUERIES.encode(QueryConfiguration(num, 7, controllers=1)))

    def add_configuration(self, num):
        self.replica.held = self.replica.answer = ConfigurationAnswer("C", Configuration(num=num), "")
        self.waits.check()


def test_a_request_for_the_next_configuration_waits_for_it(replica):
    """Otherwise 100 groups would poll an idle controller all the time."""
    request = ConfigurationRequest(replica)
    request.clock.advance(CONFIGURATION_POLL_SECONDS / 2)
    request.waits.check()
    assert not request.answered.called and replica.submitted == []
    request.add_configuration(2)
    assert decoded(request.answered).configuration.num == 2
    assert replica.submitted == [QueryConfiguration(2, 7, controllers=1)], "read through a quorum, like any query"


def test_a_request_for_an_existing_configuration_is_answered_at_once(replica):
    assert decoded(ConfigurationRequest(replica, num=1).answered).configuration.num == 1


def test_a_long_poll_ends_with_the_newest_configuration(replica):
    """Read through a quorum, so a partitioned controller refers the caller to others."""
    request = ConfigurationRequest(replica)
    request.clock.advance(CONFIGURATION_POLL_SECONDS)
    assert decoded(request.answered).configuration.num == 1
    assert replica.submitted == [QueryConfiguration(2, 7, controllers=1)] and not request.clock.getDelayedCalls()


def test_long_polls_end_when_there_is_no_leader(replica):
    request = ConfigurationRequest(replica)
    replica.soft_state, replica.error = SoftState(Role.CANDIDATE, 2, NOBODY), NotLeader(NOBODY)
    request.waits.check()
    assert decoded(request.answered) == NotLeading(1, NOBODY)


def test_long_polls_end_when_the_controller_stops(replica):
    request = ConfigurationRequest(replica)
    request.waits.close()
    assert decoded(request.answered) == NotLeading(1, NOBODY)
    assert replica.submitted == [] and not request.clock.getDelayedCalls()


def test_a_change_has_the_time_at_which_it_was_received(controller, replica):
    """Hazard S15: the controller replaces the client's time."""
    replica.held = ConfigurationAnswer("C", Configuration(), "")
    replica.answer = Configured(Configuration())
    change = AdminCommand(1, 1, 1, Leave((7,)), "admin:alice", 5.0)
    decoded(controller["ctl_change"](ADMIN_COMMANDS.encode(change)))
    assert replica.submitted == [CONTROLLER_COMMANDS.encode(msgspec.structs.replace(change, at=1000.5))]


@pytest.mark.parametrize(
    ("verb", "query", "answer"),
    [
        ("ctl_users", USER_QUERIES.encode(QueryUsers()), Users(3, (User("bob"),))),
        ("ctl_audit", AUDIT_QUERIES.encode(QueryAudit(-1, 1)), Audited(("x",), 9)),
    ],
)
def test_users_and_records_are_read_through_a_quorum(controller, replica, verb, query, answer):
    replica.answer = answer
    assert decoded(controller[verb](query)) == answer
    assert len(replica.submitted) == 1
    assert isinstance(decoded(controller[verb](b"nonsense")), ErrorAnswer)


def test_only_servers_may_read_the_users_of_a_configuration(controller, replica):
    """They contain verifiers of passwords. Servers use other verbs than clients."""
    replica.answer = replica.held = ConfigurationAnswer("C", Configuration(num=1), "", Users(3, ()))
    query = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1, 7, 0))
    for verb in ("ctl_query", "peer_ctl_query"):
        assert isinstance(decoded(controller[verb](query)), ErrorAnswer)
    assert decoded(controller["ctl_next"](query)).users == Users(3, ())
    assert decoded(controller["peer_ctl_next"](query)).users == Users(3, ())


def test_a_long_poll_ends_when_users_change(replica):
    request = ConfigurationRequest(replica)
    assert not request.answered.called
    replica.held = replica.answer = ConfigurationAnswer("C", Configuration(num=1), "", Users(3, ()))
    request.waits.check()
    assert decoded(request.answered).users == Users(3, ())


def test_a_long_poll_ends_when_the_controllers_change(replica):
    """Else a group whose leader is lost soon could know only controllers that are gone."""
    request = ConfigurationRequest(replica)
    for num, is_answered in ((1, False), (2, True)):
        replica.held = replica.answer = ConfigurationAnswer("C", Configuration(num=1), "")
        replica.members = Members(num, voters=(GroupMember(4, "d", "c4"),))
        request.waits.check()
        assert request.answered.called is is_answered
    assert (decoded(request.answered).controllers, decoded(request.answered).controllers_num) == (("c4",), 2)


@pytest.mark.parametrize(
    ("verb", "codec", "value"),
    [
        ("ctl_query", CONFIGURATION_QUERIES, QueryConfiguration(-1, cluster="theirs")),
        ("ctl_enroll", CONTROLLER_COMMANDS, OpenAdminSession(bytes(16), "theirs")),
        ("ctl_change", CONTROLLER_COMMANDS, AdminCommand(1, 1, 1, Leave((1,)), cluster="theirs")),
        ("ctl_claim", CONTROLLER_COMMANDS, Claim(1, 1, "me", "theirs")),
        ("ctl_next", CONFIGURATION_QUERIES, QueryConfiguration(9, 1, cluster="theirs")),
        ("ctl_end_epoch", CONTROLLER_COMMANDS, EndEpoch(1, Membership(Members()), (1, 1), cluster="theirs")),
        ("ctl_users", USER_QUERIES, QueryUsers("theirs")),
        ("ctl_audit", AUDIT_QUERIES, QueryAudit(-1, 1, "theirs")),
    ],
)
def test_requests_for_another_cluster_are_refused(controller, replica, verb, codec, value):
    replica.held = ConfigurationAnswer("ours", Configuration(), "")
    assert decoded(controller[verb](codec.encode(value))) == WrongCluster(1, "ours", "theirs")
    assert replica.submitted == []


class AskingGroup:
    """A leading controller with configuration 3, which group 100 has joined."""

    def __init__(self, replica):
        self.clock, self.replica = Clock(), replica
        handlers = ControllerHandlers(
            context_of(lambda: replica, gid=0, long_polls=LongPolls(self.clock), cluster=str), {1: "e1"}, replica, float
        )
        self.handlers = handlers.handlers
        newest = Configuration(num=3, members=(GroupEntry(100, 1, ("tcp:a:1",)),))
        replica.held = replica.answer = ConfigurationAnswer("C", newest, "mine")

    def ask(self, num, identity="mine", cluster="C"):
        """Its leader asks for the configuration after ``num``."""
        query = QueryConfiguration(num + 1, 100, cluster=cluster, identity=identity)
        self.handlers["peer_ctl_next"](CONFIGURATION_QUERIES.encode(query))

    def change(self, change, **fields):
        return decoded(self.handlers["ctl_change"](ADMIN_COMMANDS.encode(AdminCommand(1, 1, 1, change, **fields))))


@pytest.mark.parametrize(
    ("applied", "identity", "is_refused"), [(7, "mine", True), (3, "mine", False), (7, "x", False)]
)
def test_controllers_that_have_lost_configurations_make_no_other_one(replica, applied, identity, is_refused):
    """The next one would contradict what a group has applied. Who has no claim proves nothing."""
    group = AskingGroup(replica)
    assert isinstance(group.change(Move(3, 100)), Busy), "the controller leads since a moment"
    group.ask(applied, identity)
    assert isinstance(group.change(Move(3, 100)), Busy) == (identity == "x")
    group.clock.advance(REPORT_SECONDS)
    text = "group 100 has configuration 7, which the controllers have lost: recover these from newer directories"
    assert (group.change(Move(3, 100)) == ErrorAnswer(1, "BadRequest", text)) is is_refused


@pytest.mark.parametrize(("cluster", "is_refused"), [("C", True), ("another", False)])
def test_controllers_that_have_also_lost_the_claim_believe_a_group_of_their_cluster(replica, cluster, is_refused):
    group = AskingGroup(replica)
    replica.held = replica.answer = ConfigurationAnswer("C", replica.answer.configuration, "")
    group.ask(7, cluster=cluster)
    group.clock.advance(REPORT_SECONDS)
    assert isinstance(group.change(Move(3, 100)), ErrorAnswer) is is_refused


def test_a_recovered_group_gets_no_claim_while_the_former_one_runs(replica):
    """Its servers have all writes, and would stop."""
    group = AskingGroup(replica)

    def give_claim_of(identity):
        return group.change(Readdress(100, ("tcp:b:1",)), disclaimed=identity, claimant="new")

    group.ask(3)
    assert isinstance(give_claim_of("mine"), Busy) and isinstance(give_claim_of("gone"), Busy)
    group.clock.advance(REPORT_SECONDS + 1)
    group.ask(3)
    assert "has not lost its majority" in give_claim_of("mine").text
    group.clock.advance(LOST_SECONDS)
    assert give_claim_of("gone") == replica.answer
