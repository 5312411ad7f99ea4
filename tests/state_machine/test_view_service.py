"""The controllers let one server of two end an epoch."""

import msgspec
import pytest

from tests.support.controller_machine import JOIN_1, JOIN_2, Controller
from twisted_kv.state_machine.claims import GroupVoters
from twisted_kv.state_machine.commands import Done, SetMembers
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, Claim, EndEpoch, Leave, QueryConfiguration
from twisted_kv.state_machine.members import Membership, formed_members, parse_membership

TWO = formed_members({1: "a", 2: "b"}, {1: "e1", 2: "e2"}, "group", 2)


def request(node, epoch=0, last=(1, 5), gid=1, is_query=False):
    members = msgspec.structs.replace(TWO, epoch=epoch).without_vote_of(3 - node)
    return EndEpoch(gid, Membership(members, (6, 2), (6, 2), "ab"[node - 1]), last, is_query)


class ViewService(Controller):
    def __init__(self):
        super().__init__(JOIN_1, JOIN_2)
        self.report()

    def apply(self, command):
        return self.machine.apply(99, CONTROLLER_COMMANDS.encode(command))

    def report(self, **fields):
        assert self.apply(Claim(1, 1, "group", **fields)) == Done("group")

    def winner(self, *arguments, **fields):
        return parse_membership(self.apply(request(*arguments, **fields)).value).ended_by

    def lacks_voters(self, epoch):
        return self.machine.query(QueryConfiguration(-1, 1, identity="group", epoch=epoch)).lacks_voters


@pytest.fixture
def service():
    return ViewService()


def test_the_first_request_wins_and_all_get_the_same_answer(service):
    assert [service.winner(node) for node in (2, 1, 2)] == ["b"] * 3
    assert not service.lacks_voters(1), "a recovery from the other directory is known to lack writes"


def test_a_request_about_an_earlier_epoch_gets_the_last_decision(service):
    assert (service.winner(2), service.winner(1, epoch=2), service.winner(2)) == ("b", "a", "a")


def test_a_query_decides_nothing(service):
    before = service.machine.digest()
    assert service.machine.query(request(1, is_query=True)) == Done("")
    assert service.machine.digest() == before
    assert service.winner(2) == "b"
    assert parse_membership(service.machine.query(request(1, is_query=True)).value).ended_by == "b"


def test_only_the_group_with_the_claim_and_also_after_it_has_left(service):
    assert "have not joined as group 2" in service.apply(request(1, gid=2)).text
    service.execute(Leave((1,)))
    assert service.winner(1) == "a"


@pytest.mark.parametrize("last", [(3, 8), (2, 20)])
def test_an_older_copy_does_not_win(service, last):
    service.report(committed=(3, 9))
    assert "lacks entry 9" in service.apply(request(1, last=last)).text
    assert service.winner(2, last=(3, 9)) == "b"


def test_not_for_an_epoch_that_the_group_has_ended_in_its_log(service):
    service.report(voters=GroupVoters(1))
    assert "gone on with other voters" in service.apply(request(1)).text


def test_recovered_controllers_forget_decisions_and_wait_for_a_report(service):
    assert service.winner(1) == "a"
    service.apply(SetMembers(TWO.recovered(TWO.voters[0], "other")))
    service.report(voters=GroupVoters(2))  # a leader that had not heard of the recovery
    assert service.lacks_voters(0) and "were recovered" in service.apply(request(2)).text
    service.report(voters=GroupVoters(0, recoveries=1))
    assert not service.lacks_voters(0) and service.winner(2) == "b"
