from typing import Any

import pytest

from twisted_kv.common.status_fields import from_plain, to_plain
from twisted_kv.operations.cluster_status.report import NO_MEMBER, MemberStatus, representative_member


def test_the_leader_or_most_advanced_member_represents_its_group() -> None:
    leader, ahead = MemberStatus(role="leader", applied=3), MemberStatus(role="follower", applied=4)
    assert representative_member([ahead, leader]) is leader
    assert representative_member([MemberStatus(applied=1), ahead]) is ahead
    assert representative_member([]) is NO_MEMBER


@pytest.mark.parametrize(
    ("status", "num", "expected"),
    [
        ({"configuration": 3}, 3, True),
        ({"configuration": 3}, 4, False),
        ({"configuration": 3, "pending_untold": 1}, 3, False),
        ({"configuration": 3, "pending_untold": 0}, 3, True),
        ({}, 0, False),
        ({"configuration": 3}, None, False),
    ],
)
def test_which_members_have_applied_a_configuration(status: dict[str, Any], num: int | None, expected: bool) -> None:
    assert from_plain(MemberStatus, status).has_configuration(num) is expected


def test_a_status_of_another_version_is_read_and_printed_unchanged() -> None:
    sent = {"zone": "z1", "node": 3, "term": "of another type", "arriving": [{"from": 9, "files": 2}], "raw": 1}
    status = from_plain(MemberStatus, sent)
    assert (status.node, status.term, status.keys, status.arriving[0].source) == (3, 0, 0, 9)
    assert list(to_plain(status).items()) == list(sent.items())
    assert to_plain(status.arriving) == sent["arriving"]
    assert to_plain(status.updated(moved=True)) == sent | {"moved": True}
