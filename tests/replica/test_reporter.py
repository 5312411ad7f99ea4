"""When the leader of a group reports a committed entry to the controllers."""

from functools import partial
from types import SimpleNamespace

import pytest
from twisted.internet.defer import ensureDeferred, succeed
from twisted.internet.task import Clock

from tests.replica.task_fakes import FakeClient, FakeLeader, configuration
from twisted_kv.consensus.types import PeerStatus, Role, SoftState
from twisted_kv.errors import Unavailable
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.replica.tasks.reporter import STALLED_SECONDS, Reporter
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.controller_commands import CONTROLLER_COMMANDS, ConfigurationAnswer
from twisted_kv.state_machine.members import GroupMember, formed_members
from twisted_kv.transport.protocol import CTL_CLAIM


class Leader(FakeLeader):
    """It has applied entry 5, and so has its follower."""

    matched = 5

    def __init__(self):
        super().__init__()
        self.clock, self.controllers = Clock(), FakeClient(**{CTL_CLAIM: Done("me")})
        self.answer = ConfigurationAnswer("C", configuration(), "me")
        self.reporter = Reporter(
            7, self, partial(self.controllers, ()), lambda: succeed(self.answer), self.clock, lambda: 3
        )
        self.reporter.start()

    def status(self):
        return SimpleNamespace(node=1, term=1, applied=self.applied, peers=[PeerStatus(2, self.matched, True, True)])

    def reports_after(self, checks):
        self.clock.pump([STALLED_SECONDS] * checks)
        return [CONTROLLER_COMMANDS.decode(body).committed for _, _, body in self.controllers.requests]


@pytest.mark.parametrize(
    ("change", "reports"),
    [({}, [(1, 5)]), ({"is_leader": False}, []), ({"soft_state": SoftState(Role.LEADER, 2, 2)}, [])],
)
def test_only_a_leader_reports(change, reports):
    """A read shows that it still leads, and has committed an entry of its own term."""
    leader = Leader()
    leader.read = lambda query: vars(leader).update(change) or succeed(())
    ensureDeferred(leader.reporter.report(leader.answer))
    assert leader.reports_after(0) == reports


def test_regular_reports_are_rare():
    leader = Leader()
    for _ in range(4):
        ensureDeferred(leader.reporter.report(leader.answer))
        leader.clock.advance(MEMBER_SETTINGS.report_seconds / 2)
    assert len(leader.reports_after(0)) == 2


def test_a_follower_that_gets_no_more_entries_is_reported_once():
    leader = Leader()
    for leader.applied in (6, 7, 8):
        leader.matched = leader.applied - 1
        assert leader.reports_after(1) == [], "it is only behind"
    assert leader.reports_after(1) == [(1, 8)]
    leader.applied = 9
    assert leader.reports_after(5) == [(1, 8)]


def test_a_learner_that_is_down_is_reported():
    leader = Leader()
    leader.members = formed_members({1: "a", 2: "b"}, {}, "me").with_learner(GroupMember(3, "c", "e3"))
    assert leader.reports_after(5) == [(1, 5)]


def test_the_report_is_repeated_until_the_controllers_have_it():
    leader = Leader()
    leader.applied, leader.controllers.answers[CTL_CLAIM] = 6, Unavailable("no leader")
    assert len(leader.reports_after(3)) == 2
    leader.controllers.answers[CTL_CLAIM] = Done("me")
    assert len(leader.reports_after(5)) == 3
    leader.reporter.stop()
    assert not leader.clock.getDelayedCalls()


def test_a_group_without_the_claim_reports_nothing():
    leader = Leader()
    leader.applied, leader.answer = 6, ConfigurationAnswer("C", configuration(), "another")
    assert leader.reports_after(5) == []
