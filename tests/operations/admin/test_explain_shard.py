import zlib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.defer import ensureDeferred

from tests.support.controller_machine import JOIN_1, JOIN_2, SHARDS, Controller
from twisted_kv.common.status_fields import from_plain
from twisted_kv.errors import KeyTooLong, NoSuchShard
from twisted_kv.operations.admin.explain_shard import (
    OWNERS_MAX,
    Ownership,
    explain_shard,
    explanation_lines,
    find_owners,
    hash_tag,
    parse_target,
)
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.controller_commands import Leave, Move


def past(controller: Controller, shard: int) -> tuple[list[tuple[int, int, int | None]], int]:
    """Return the owners of a shard as tuples, and the number of queries."""
    asked: list[int] = []

    async def query(num: int) -> Any:
        asked.append(num)
        return controller.configuration(num)

    found: list[Any] = []
    ensureDeferred(find_owners(query, controller.newest, shard)).addBoth(found.append)
    return [(owner.gid, owner.since, owner.until) for owner in found[0]], len(asked)


def expected_history(controller: Controller, shard: int) -> list[tuple[int, int, int | None]]:
    """Return the owners from all configurations."""
    found: list[tuple[int, int, int | None]] = []
    newest = controller.newest.num
    for num in range(1, newest + 1):
        before, now = controller.configuration(num - 1), controller.configuration(num)
        if now.holders[shard] != before.holders[shard]:
            if found and found[-1][2] is None:
                found[-1] = (*found[-1][:2], num)
            found.append((now.shards[shard], num, None))
        elif now.shards[shard] == 0 and before.shards[shard] != 0:
            found[-1] = (*found[-1][:2], num)
    return found[::-1][:OWNERS_MAX]


CHANGES = st.lists(
    st.one_of(
        st.sampled_from([JOIN_1, JOIN_2, Leave((1,)), Leave((2,)), Leave((1, 2))]),
        st.builds(Move, st.integers(0, SHARDS - 1), st.sampled_from([1, 2])),
    ),
    max_size=24,
)


@pytest.mark.slow
@given(CHANGES, st.integers(0, SHARDS - 1))
def test_owners_are_those_of_all_configurations(changes: list[Any], shard: int) -> None:
    controller = Controller(*changes)
    assert past(controller, shard)[0] == expected_history(controller, shard)


def test_one_query_per_owner_however_many_configurations() -> None:
    controller = Controller(JOIN_1, JOIN_2, *[Move(0, gid) for _ in range(100) for gid in (2, 1)])
    assert past(controller, SHARDS - 1) == ([(2, 2, None), (1, 1, 2)], 2)
    controller.execute(Leave((1, 2)))
    for gid in range(3, 40):
        controller.execute(Leave((gid,)))
    lost = controller.newest.num
    found, queries = past(controller, SHARDS - 1)
    assert found == [(2, 2, lost), (1, 1, 2)]
    assert queries < 15


@pytest.mark.slow
@given(st.text(alphabet="{}ab", max_size=8), st.integers(1, 500))
def test_the_reason_is_the_rule_of_shard_of(key: str, shards: int) -> None:
    """CRC-32 of the tag, or of the whole key, modulo the number of shards."""
    tag = hash_tag(key)
    assert zlib.crc32((key if tag is None else tag).encode()) % shards == shard_of(key, shards)


def test_a_number_is_a_shard_without_the_option_key() -> None:
    assert parse_target("7", False, 10) == {"shards": 10, "shard": 7}
    about = parse_target("7", True, 10)
    assert (about["key"], about["shard"], about["hash"]) == ("7", shard_of("7", 10), zlib.crc32(b"7"))
    assert parse_target("{a}b", False, 10)["tag"] == "a"
    assert parse_target("²", False, 10)["key"] == "²", "a digit that is not a number"
    for text in ("10", "9" * 5000):
        with pytest.raises(NoSuchShard):
            parse_target(text, False, 10)
    with pytest.raises(KeyTooLong):
        parse_target("", False, 10)


# ── text ───────────────────────────────────────────────────────────────────────────────────────────

GAINED = Ownership(2, 5, None, ("tcp:b:1",))
BEFORE = Ownership(1, 2, 5, ("tcp:a:1",))


def member(*pending: dict[str, Any], configuration: int = 5, **facts: Any) -> dict[str, Any]:
    usual = {"role": "leader", "leader": 1, "applied": 9, "configuration": configuration, "pending_untold": 0}
    return {**usual, "pending": list(pending), **facts}


def line(phase: str, gid: int, num: int, shard: int = 7, **facts: Any) -> dict[str, Any]:
    return {"shard": shard, "num": num, "phase": phase, "gid": gid, "keys": 3, "bytes": 30, **facts}


def report(groups: dict[int, list[dict[str, Any]]], *unreachable: str, num: int = 5) -> ClusterReport:
    config = {"num": num, "shards": [2] * 10, "groups": {gid: ["tcp:x:1"] for gid in groups}}
    return from_plain(
        ClusterReport, {"controller": [], "groups": groups, "config": config, "unreachable": list(unreachable)}
    )


def explain(groups: dict[int, list[dict[str, Any]]], *owners: Ownership, num: int | None = 5) -> list[str]:
    found = explain_shard(7, num, owners, report(groups))
    return explanation_lines({"shards": 10, "shard": 7, **found})


OWNED = "shard 7 belongs to group 2 at tcp:b:1 since configuration 5"
HAD = "group 1 owned it from configuration 2 to 4"


def test_a_shard_that_is_served() -> None:
    groups = {1: [member()], 2: [member()]}
    assert explain(groups, GAINED, BEFORE) == [OWNED, HAD, "group 2 serves it", "nothing is pending"]
    found = explain_shard(7, 5, [GAINED, BEFORE], report(groups))
    assert found["copies"] == [{"gid": 2, "num": 5, "phase": "serving", "with": 0}]
    assert found["groups"].keys() == {"2"}, "a former owner is not involved"


def test_a_shard_that_is_copied_while_it_is_served() -> None:
    pulling = line("pulling", 1, 5, bytes=2_000_000, total_bytes=8_000_000)
    lines = explain({1: [member(line("handing", 2, 2))], 2: [member(pulling)]}, GAINED, BEFORE)
    assert lines == [
        OWNED,
        HAD,
        "group 1 serves its copy 2 until group 2 has most of it and requests the rest",
        "group 2 is copying it from group 1: 2.0 of 8.0 MB; group 1 serves it meanwhile",
    ]


def test_a_shard_that_no_group_serves_during_a_move() -> None:
    pulling = line("pulling", 1, 5, total_bytes=0)
    lines = explain({1: [member(line("leaving", 2, 2))], 2: [member(pulling)]}, GAINED, BEFORE)
    assert lines[2:] == [
        "group 1 has frozen its copy 2 and keeps it until group 2 confirms that it has all of it",
        "group 2 is copying it from group 1: nothing has arrived yet; no group serves it until all of it has arrived",
    ]


def test_a_moved_shard_whose_old_copy_is_not_deleted_yet() -> None:
    pending = {"shard": 7, "num": 2, "phase": "owed", "gid": 1}
    lines = explain({1: [member(line("leaving", 2, 2))], 2: [member(pending)]}, GAINED, BEFORE)
    assert lines[2:] == [
        "group 2 serves it",
        "group 1 has frozen its copy 2 and keeps it until group 2 confirms that it has all of it",
        "group 2 has all of it, and group 1 still has to delete its copy 2",
    ]


def test_a_parked_shard() -> None:
    """After all groups have left, the last owner keeps the data."""
    lines = explain({1: [member(line("parked", 0, 2), configuration=6)]}, Ownership(1, 2, 6, ("tcp:a:1",)), num=6)
    assert lines == [
        "shard 7 belongs to no group since configuration 6; group 1 at tcp:a:1 has its data, "
        "and owned it since configuration 2",
        "group 1 keeps its copy 2 (3 keys, 30 bytes) until a group gets the shard",
        "nothing is pending",
    ]
    away = explain({}, Ownership(1, 2, 6, ("tcp:a:1",)), num=6)
    assert away[1:] == ["group 1: none of its servers answers"]


def test_a_shard_that_never_had_an_owner() -> None:
    assert explain({}) == [
        "shard 7 has never belonged to a group: it is empty, and the first group that joins gets it",
        "nothing is pending",
    ]


def test_a_group_with_an_older_configuration() -> None:
    pending = [line("pulling", 1, 4, shard=3, total_bytes=0), line("leaving", 1, 2, shard=4)]
    assert explain({2: [member(*pending, configuration=4)]}, GAINED)[1:] == [
        "group 2 is at configuration 4, the newest is 5: shards 3 are still moving there"
    ]
    assert explain({2: [member(configuration=4)]}, GAINED)[1:] == ["group 2 is at configuration 4, the newest is 5"]


def test_a_group_without_a_leader_or_without_any_answer() -> None:
    follower = member(role="follower", leader=0)
    assert explain({2: [follower]}, GAINED)[1:] == [
        "group 2 serves it",
        "group 2 has no leader: no shard moves there until it has one",
    ]
    assert explain({2: []}, GAINED)[1:] == ["group 2: none of its servers answers"]


def test_the_status_of_the_leader_is_preferred() -> None:
    behind = member(line("pulling", 1, 5, total_bytes=0), role="follower")
    assert "group 2 serves it" in explain({2: [behind, member()]}, GAINED)


def test_without_a_quorum_the_owner_may_be_outdated() -> None:
    lines = explain({1: [member(line("handing", 2, 2))], 2: []}, num=None)
    assert lines == [
        "shard 7 belonged to group 2 in configuration 5; "
        "no quorum of the controllers answered, so there may be a newer one",
        "group 1 serves its copy 2 until group 2 has most of it and requests the rest",
        "group 2: none of its servers answers",
    ]


def test_without_a_quorum_the_applied_configuration_shows_who_serves() -> None:
    assert explain({2: [member()]}, num=None)[1:] == ["group 2 serves it"]
    assert explain({2: [member(configuration=4)]}, num=None)[1:] == [
        "group 2 is at configuration 4, the newest is 5",
    ], "its state in an older configuration is unknown"


def test_shards_that_a_status_does_not_list() -> None:
    lines = explain({2: [member(line("pulling", 1, 5, shard=1, total_bytes=0), pending_untold=44)]}, GAINED)
    assert lines[1:] == [
        "nothing is pending among the shards that are listed",
        "group 2 has 44 more moving shards, which its status does not list",
    ]


def test_an_old_lock_is_pending() -> None:
    lock = {"shard": 7, "seconds": 13.0, "home": 3, "home_gid": 1, "waits_for": "home"}
    assert explain({2: [member(oldest_lock=lock)]}, GAINED)[2:] == [
        "a transaction has locked keys of group 2 (shard 7) for 13 s, and waits for an answer of group 1 (shard 3)"
    ]
    assert explain({2: [member(oldest_lock=lock | {"seconds": 0.1})]}, GAINED)[2:] == ["nothing is pending"]
