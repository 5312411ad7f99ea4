from twisted.internet.task import Clock

from twisted_kv.common.constants import CONFIGURATION_POLL_SECONDS
from twisted_kv.replica.handlers.group_reports import LOST_SECONDS, NO_CONFIGURATION, REPORT_SECONDS, GroupReports
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer, QueryConfiguration


def asked(reports: GroupReports, gid: int, num: int, identity: str = "x", claimed_by: str = "x") -> None:
    reports.add(QueryConfiguration(num, gid, identity=identity), ConfigurationAnswer("C", Configuration(), claimed_by))


def test_a_new_leader_knows_a_group_when_it_has_asked() -> None:
    """Or when it must be down."""
    clock = Clock()
    reports = GroupReports(clock.seconds)
    reports.lead(1)
    asked(reports, 100, 5)
    asked(reports, 100, NO_CONFIGURATION)
    asked(reports, 101, 9, identity="y")
    assert reports.applied == {100: 4}
    assert reports.are_complete([100]) and not reports.are_complete([100, 101])
    clock.advance(REPORT_SECONDS)
    assert reports.are_complete([100, 101])
    reports.lead(2)
    assert not reports.are_complete([100]) and not reports.applied


def test_a_group_runs_if_it_asks_again() -> None:
    clock = Clock()
    reports = GroupReports(clock.seconds)
    asked(reports, 100, 5)
    assert reports.is_running("x") is None
    clock.advance(REPORT_SECONDS)
    assert reports.is_running("x") is None, "its request may have been lost with the former leader"
    clock.advance(LOST_SECONDS - REPORT_SECONDS)
    assert reports.is_running("x") is False
    assert reports.is_running("x") is False, "a second caller has waited as long"
    clock.advance(1)
    asked(reports, 100, 5)
    assert reports.is_running("x") is None, "it came back after the last question, and may have been stopped again"
    clock.advance(REPORT_SECONDS + 1)
    asked(reports, 100, 5)
    assert reports.is_running("x") is True
    assert reports.is_running("x") is None, "the group may have been stopped since"


def test_a_request_that_was_held_when_the_group_died_does_not_count() -> None:
    clock = Clock()
    reports = GroupReports(clock.seconds)
    assert reports.is_running("x") is None
    clock.advance(CONFIGURATION_POLL_SECONDS)
    asked(reports, 100, 5)
    clock.advance(LOST_SECONDS - 1)
    assert reports.is_running("x") is None, "the group may still run"
    clock.advance(1)
    assert reports.is_running("x") is False


def test_requests_since_a_question_that_was_given_up_do_not_count() -> None:
    clock = Clock()
    reports = GroupReports(clock.seconds)
    assert reports.is_running("x") is None
    clock.advance(3600)
    asked(reports, 100, 5)
    assert reports.is_running("x") is None
    clock.advance(LOST_SECONDS)
    assert reports.is_running("x") is False


def test_the_time_in_which_another_controller_led_does_not_count() -> None:
    clock = Clock()
    reports = GroupReports(clock.seconds)
    reports.lead(1)
    assert reports.is_running("x") is None
    clock.advance(LOST_SECONDS)
    reports.lead(3)
    assert reports.is_running("x") is None


def test_a_hint_names_the_leader_of_a_recent_poll() -> None:
    clock = Clock()
    reports = GroupReports(clock.seconds)
    groups = Configuration(members=tuple([GroupEntry(gid, 1, ("a", "b", "c")) for gid in range(100, 105)]))
    polls = [(100, ("c", 0), "x"), (101, ("behind a proxy", 1), "x"), (102, None, "x"), (103, ("a", 0), "rival")]
    for gid, leader, identity in polls:
        reports.add(QueryConfiguration(2, gid, identity=identity, leader=leader), ConfigurationAnswer("C", groups, "x"))
    assert reports.leaders(groups) == ((100, 2), (101, 1))
    clock.advance(REPORT_SECONDS)
    assert reports.leaders(groups) == ()
