from typing import Any

import pytest

from twisted_kv.common.status_fields import from_plain
from twisted_kv.operations.cluster_status.removed_groups import (
    FREE,
    NEEDED,
    UNKNOWN,
    DataNeeds,
    find_needs,
    removed_group_state,
)
from twisted_kv.operations.cluster_status.report import MemberStatus


def member(configuration: int = 5, **fields: Any) -> MemberStatus:
    return from_plain(MemberStatus, {"configuration": configuration, **fields})


def waits(phase: str, gid: int) -> MemberStatus:
    return member(pending=[{"shard": 1, "num": 4, "phase": phase, "gid": gid}])


NO_ANSWER: list[MemberStatus] = []


@pytest.mark.parametrize(
    ("groups", "keepers", "gids", "complete"),
    [
        ({1: [member()]}, (), set(), True),
        ({1: [waits("pulling", 7)], 7: [member()]}, (), {7}, True),
        ({1: [waits("owed", 7)]}, (), {7}, False),
        ({1: [waits("leaving", 7)]}, (), set(), True),
        ({1: [member()]}, (7,), {7}, False),
        ({1: NO_ANSWER}, (), set(), False),
        ({1: [member(configuration=4)]}, (), set(), False),
        ({1: [member(pending_untold=1)]}, (), set(), False),
        ({1: [member(configuration=4), member()]}, (), set(), True),
        ({1: [waits("pulling", 7)], 7: [waits("pulling", 8)]}, (), {7, 8}, False),
    ],
    ids=[
        "none",
        "pulling",
        "must still delete its copy",
        "sending a shard",
        "shards without a group",
        "no answer",
        "outdated configuration",
        "incomplete status",
        "one is up to date",
        "a chain",
    ],
)
def test_which_groups_have_needed_data(groups: Any, keepers: Any, gids: set[int], complete: bool) -> None:
    assert find_needs(5, [1], keepers, groups) == (gids, complete)


@pytest.mark.parametrize(
    ("members", "gids", "complete", "state"),
    [
        ([member()], set(), True, FREE),
        (NO_ANSWER, set(), True, FREE),
        (NO_ANSWER, {7}, False, NEEDED),
        ([member()], {7}, True, NEEDED),
        ([member(copies=1)], set(), True, NEEDED),
        ([member(migrations=1)], set(), True, NEEDED),
        ([member()], set(), False, UNKNOWN),
        (NO_ANSWER, set(), False, UNKNOWN),
        ([member(configuration=4)], set(), True, UNKNOWN),
    ],
)
def test_a_group_is_free_only_when_no_other_group_needs_its_data(
    members: Any, gids: set[int], complete: bool, state: str
) -> None:
    assert removed_group_state(7, 5, members, DataNeeds(frozenset(gids), complete)) == state
