"""The audit log: what a record contains, and that no record can be changed unnoticed."""

import pytest

from tests.state_machine.test_config_controller import Cluster, join
from tests.state_machine.test_users import BOB
from twisted_kv.state_machine.audit import encode_record, find_broken_record, parse_record
from twisted_kv.state_machine.controller_commands import (
    AdminCommand,
    Audited,
    Leave,
    Move,
    QueryAudit,
    Readdress,
    RemoveUser,
    SetUser,
)
from twisted_kv.state_machine.users import User


def recorded(cluster: Cluster, first: int = 1, count: int = 1000) -> list[str]:
    answer = cluster.machine.query(QueryAudit(first, count))
    assert isinstance(answer, Audited)
    return list(answer.records)


def busy(**limits: int) -> Cluster:
    cluster = Cluster(**limits)
    for change in (join(1), Move(0, 9), SetUser(BOB), RemoveUser("bob"), Leave((1,)), Readdress(7, ("tcp:a:1",))):
        cluster.administer(change, "admin:alice", at=1000.5)
    return cluster


def test_a_record_has_caller_time_change_and_outcome() -> None:
    records = [parse_record(text) for text in recorded(busy())]
    assert [record.number for record in records] == [1, 2, 3, 4, 5, 6]
    assert {record.caller for record in records} == {"admin:alice"}
    assert {record.at for record in records} == {1000.5}
    assert records[0].change.startswith("join 1=tcp:") and records[0].outcome == "done"
    assert records[1].change == "move shard 0 to group 9"
    assert records[1].outcome.startswith("NoSuchGroup"), "refused changes are recorded too"
    assert records[2].change == "set user bob: reads 'a/', 'shared/', writes 'a/', a new secret"
    assert records[3].change == "remove user 'bob'"
    assert [record.configuration for record in records] == [1, 1, 1, 1, 2, 2]


@pytest.mark.parametrize("character", ["\U0001f600", "\U0001fae8"])
def test_records_do_not_depend_on_the_version_of_python(character: str) -> None:
    """The second character is not in the Unicode database of Python 3.11. Controllers on different versions would store
    different records, so the chain of hashes would seem to be broken after a change of the leader."""
    cluster = Cluster()
    cluster.administer(SetUser(User("bob", reads=("é/", character))))
    cluster.administer(RemoveUser(character))
    first, second = [parse_record(text).change for text in recorded(cluster)]
    escaped = f"'\\U{ord(character):08x}'"
    assert first == f"set user bob: reads 'é/', {escaped}, writes nothing, no secret"
    assert second == f"remove user {escaped}"


def test_changes_without_the_right_are_recorded() -> None:
    cluster = Cluster()
    cluster.administer(join(1), "user:eve")
    (record,) = map(parse_record, recorded(cluster))
    assert (record.caller, record.outcome.partition(":")[0]) == ("user:eve", "NotAuthorized")


def test_a_retried_change_is_recorded_once() -> None:
    cluster = Cluster()
    once = AdminCommand(cluster.session, 1, 1, join(1), "admin:alice", 1.0)
    cluster.apply(once)
    cluster.apply(once)
    assert len(recorded(cluster)) == 1


def test_records_contain_no_secrets() -> None:
    texts = "".join(recorded(busy()))
    for part in (BOB.verifier.salt, BOB.verifier.stored_key, BOB.verifier.server_key):
        assert part.decode() not in texts


@pytest.mark.parametrize("first", range(6))
def test_the_chain_can_be_checked_from_any_record(first: int) -> None:
    assert find_broken_record(recorded(busy())[first:]) is None


def test_altered_records_are_detected() -> None:
    texts = recorded(busy())
    altered = [texts[0].replace("alice", "mallo"), *texts[1:]]
    assert find_broken_record(altered) == 2, "the next record no longer matches"
    assert find_broken_record([*texts[:2], *texts[3:]]) == 3
    assert find_broken_record([texts[1], texts[0], *texts[2:]]) == 3
    assert find_broken_record([*texts[:3], "no json", *texts[4:]]) == 4
    renumbered = [encode_record(parse_record(text)) for text in texts]
    assert renumbered == texts


def test_records_can_be_read_in_parts() -> None:
    cluster = busy()
    assert recorded(cluster, 3, 2) == recorded(cluster)[2:4]
    assert recorded(cluster, -2) == recorded(cluster)[-2:]
    assert recorded(cluster, 7) == []
    assert cluster.machine.query(QueryAudit(-1, 1)).newest == 6


def test_the_oldest_records_are_deleted() -> None:
    cluster = busy(audit_records=3)
    texts = recorded(cluster)
    assert [parse_record(text).number for text in texts] == [4, 5, 6]
    assert find_broken_record(texts) is None
    assert sum(space == "audit" for _, _, space, _ in cluster.store) == 3, "deleted from the store too"
