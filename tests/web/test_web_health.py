from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.task import Clock

from tests.web.fake_server import CONTROLLERS, FakeNetwork, Machine, Replica, controller_view, group_view, server_of
from twisted_kv.consensus.types import NOBODY, Role, SoftState
from twisted_kv.web.health import BEHIND_ENTRIES_MAX, all_passed, run_checks
from twisted_kv.web.server_view import MemberView


def wrong(*views: MemberView, silent: tuple[str, ...] = ()) -> dict[str, str]:
    """Return check → reason, for the failed checks of a server with these members."""
    server, probes = server_of(FakeNetwork(Clock(), *silent), *views)
    checks = run_checks(server, probes)
    probes.close()
    found = {check.name: check.problem for check in checks if check.problem is not None}
    assert all_passed(checks) is not bool(found)
    return found


def test_all_checks_pass(tmp_path: Path) -> None:
    assert wrong(group_view(tmp_path, Replica()), controller_view(tmp_path, Replica())) == {}


def test_a_server_that_has_caught_up_is_ready_when_it_votes(tmp_path: Path) -> None:
    """Until then a rolling restart must not stop the other server of two. A spare never votes."""
    assert wrong(group_view(tmp_path, Replica(), voter=False)) == {"vote": "it does not vote yet"}
    assert wrong(group_view(tmp_path, Replica(), voter=False, spare=True)) == {}


def test_a_server_that_has_lacked_entries_for_seconds_is_not_ready(tmp_path: Path) -> None:
    assert wrong(group_view(tmp_path, Replica(), late=True)).keys() == {"applied"}


def test_before_the_directories_are_open_nothing_is_ready() -> None:
    assert not all_passed(run_checks(None, None))


def test_every_check_has_a_name(tmp_path: Path) -> None:
    server, probes = server_of(
        FakeNetwork(Clock()), controller_view(tmp_path, Replica()), group_view(tmp_path, Replica())
    )
    checks = run_checks(server, probes)
    names = ["directory", "formed", "leader", "applied", "disk", "vote"]
    assert [check.name for check in checks] == [*names, *names, "configuration", "controllers"]
    assert {check.member for check in checks} == {"controller node 1", "group 100 node 1"}


@pytest.mark.parametrize(
    ("facts", "check", "text"),
    [
        ({"soft_state": SoftState(Role.FOLLOWER, 7, NOBODY)}, "leader", "term 7"),
        ({"commit": 90 + BEHIND_ENTRIES_MAX + 1}, "applied", "1001 entries"),
        ({"disk_full": True, "disk_stalled": True}, "disk", "full"),
        ({"disk_stalled": True}, "disk", "does not finish"),
    ],
)
def test_checks_of_a_running_replica(tmp_path: Path, facts: dict[str, Any], check: str, text: str) -> None:
    found = wrong(controller_view(tmp_path, Replica(**facts)))
    assert found.keys() == {check}
    assert text in found[check]


def test_a_follower_that_is_a_little_behind_is_ready(tmp_path: Path) -> None:
    follower = Replica(soft_state=SoftState(Role.FOLLOWER, 7, 3), is_leader=False, commit=90 + BEHIND_ENTRIES_MAX)
    assert wrong(controller_view(tmp_path, follower)) == {}


@pytest.mark.parametrize(
    ("behind", "text"),
    [(0, None), (BEHIND_ENTRIES_MAX, None), (BEHIND_ENTRIES_MAX + 1, "1001 entries"), (None, "fetching the data")],
)
def test_a_member_that_has_not_caught_up_with_its_leader_is_not_ready(
    tmp_path: Path, behind: int | None, text: str | None
) -> None:
    """Otherwise a rolling restart would stop the next member, and no majority would be left."""

    def status() -> Any:
        return SimpleNamespace(commit=90, applied=90, behind=behind)

    found = wrong(controller_view(tmp_path, Replica(soft_state=SoftState(Role.FOLLOWER, 7, 3), status=status)))
    assert found.keys() == ({"applied"} if text else set())
    assert (text or "") in found.get("applied", "")


def test_a_group_that_has_not_formed_fails_the_later_checks(tmp_path: Path) -> None:
    assert wrong(controller_view(tmp_path)).keys() == {"formed", "leader", "applied", "disk"}


def test_a_stopped_replica(tmp_path: Path) -> None:
    assert wrong(group_view(tmp_path, Replica(), role="stopped")).keys() == {"directory"}


def test_a_group_needs_a_configuration(tmp_path: Path) -> None:
    assert wrong(group_view(tmp_path, Replica(), Machine(configuration=0))).keys() == {"configuration"}
    assert wrong(group_view(tmp_path, Replica(), other_group_joined=True)).keys() == {"configuration"}


def test_one_controller_is_enough(tmp_path: Path) -> None:
    view = group_view(tmp_path, Replica())
    assert wrong(view, silent=CONTROLLERS[:1]) == {}
    assert wrong(view, silent=CONTROLLERS) == {"controllers": "none of 2 answers"}
