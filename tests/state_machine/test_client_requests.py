"""Requests of clients: a group checks whether it serves the shard when a command is applied."""

from msgspec.structs import replace

from tests.state_machine.group_examples import K0, K1, moving, serving_both
from tests.state_machine.scripted_groups import CLUSTER, Group, History, append, installing, put, settle
from twisted_kv.common.constants import ROWS_CHUNK_BYTES
from twisted_kv.state_machine.commands import (
    AdoptUsers,
    CloseSessions,
    Done,
    ErrorOutcome,
    Expired,
    Open,
    Operation,
    Read,
    Scan,
    Write,
    WrongGroup,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.move_commands import Freeze, PullAnswer
from twisted_kv.state_machine.shards.status import AccessDenied
from twisted_kv.state_machine.users import User, Users


def test_ownership_is_checked_where_a_command_is_applied():
    """HANDING copies are served. After the Freeze entry the answer is WrongGroup with the gid of the destination."""
    _, groups = moving()
    assert groups[1].write(append(K0, "w", 2)) == (Done(),)
    assert groups[1].get(K0) == Done("vw")
    assert groups[1].apply(Freeze(0, 1)) == Done(True)
    assert groups[1].write(append(K0, "x", 3), append(K1, "x", 2)) == (WrongGroup(2, 2), Done())
    assert groups[1].get(K0) == WrongGroup(2, 2)
    assert groups[1].open(0) == WrongGroup(2, 2)
    assert groups[2].get(K0) == WrongGroup(2, 1), "while it is pulling, it names the source"


def test_wrong_group_is_not_recorded():
    """The retry with the same sequence is executed once by the new owner."""
    history, groups = moving()
    groups[1].apply(Freeze(0, 1))
    operation = append(K0, "w", 2)
    assert groups[1].write(operation) == (WrongGroup(2, 2),)
    assert groups[2].write(operation) == (WrongGroup(2, 1),)
    settle(groups, history)
    assert groups[2].write(operation) == (Done(),)
    assert groups[2].write(operation) == (Done(),)
    assert groups[2].get(K0) == Done("vw")


def test_each_operation_of_a_command_has_its_own_outcome():
    _, groups = serving_both("x" * 999)
    refused, done, expired, wrong_type = groups[1].write(
        append(K0, "yy", 2), append(K0, "y", 3), put(K0, "z", 4, session=7), append(K0, b"y", 5)
    )
    assert isinstance(refused, ErrorOutcome) and refused.error == "ValueTooLarge"
    assert done == Done()
    assert expired == Expired()
    assert isinstance(wrong_type, ErrorOutcome) and wrong_type.error == "WrongType"
    assert groups[1].get(K0) == Done("x" * 999 + "y")


def test_a_shard_number_out_of_range_raises_nothing():
    """An exception in ``apply`` would stop the replica."""
    _, groups = serving_both()
    assert groups[1].apply(Open((0, 2, -1, 10**9), b"n" * 16)) == (Done(1), *[WrongGroup(1, 0)] * 3)
    assert groups[1].apply(Freeze(7, 1)) == Done(False)
    assert groups[1].apply(installing(PullAnswer("rows", last=True), 7, 1)) == Done(False)


def test_reads_do_not_change_the_state():
    _, groups = serving_both()
    groups[1].checkpoint()
    before = groups[1].machine.digest()
    groups[1].get(K0)
    groups[1].ask(0, 1)
    assert groups[1].machine.digest() == before
    assert groups[1].checkpoint() == set()


def test_a_scan_sees_a_served_shard_in_order():
    """With any size of chunks, every key is returned once. Only groups that serve the shard answer."""
    _, groups = moving()
    keys = sorted([K0, *[f"{{{K0}}}é{number}" for number in range(7)]])
    for sequence, key in enumerate(keys[1:], 2):
        groups[1].write(put(key, f"value {sequence}", sequence))
    for bytes_max in (1, 40, 10_000):
        seen, after, last = [], None, False
        while not last and len(seen) < 99:
            answer = groups[1].machine.query(Scan(0, after, bytes_max))
            seen += zip(answer.keys, answer.values, strict=True)
            after, last = answer.keys[-1], answer.last
        assert [key for key, _ in seen] == keys
        assert all(groups[1].get(key) == Done(value) for key, value in seen)
    groups[1].write(put(keys[-1], "v" * ROWS_CHUNK_BYTES, 9))
    assert not groups[1].machine.query(Scan(0, keys[0], 1 << 62)).last or len(keys) < 3
    assert groups[2].machine.query(Scan(0, None, 100)) == WrongGroup(2, 1)
    assert groups[1].machine.query(Scan(9, None, 100)) == WrongGroup(2, 0)


def test_a_command_is_not_logged_if_none_of_its_shards_is_served():
    """Clients that wait for a moving shard do not fill the log."""
    _, groups = moving()
    there, served = append(K0, "w", 2), append(K1, "w", 2)
    assert groups[2].machine.wrong_group_outcomes(Write((there,))) == (WrongGroup(2, 1),)
    assert groups[1].machine.wrong_group_outcomes(Write((there,))) is None, "HANDING is served"
    groups[1].apply(Freeze(0, 1))
    assert groups[1].machine.wrong_group_outcomes(Write((there, there))) == (WrongGroup(2, 2),) * 2
    assert groups[1].machine.wrong_group_outcomes(Write((there, served))) is None


def test_applied_writes_and_answered_reads_are_counted():
    """Requests that are refused before they are logged are not counted."""
    _, groups = serving_both()
    before = groups[1].machine.operations
    groups[1].get(K0)
    groups[1].get(K1)
    assert groups[1].machine.operations == replace(before, reads=before.reads + 2)
    assert before.writes == sum(len(command.operations) for command in groups[1].log if isinstance(command, Write))


def test_operations_are_counted_for_each_copy():
    """Writes where they are applied, including retries; reads where they are answered."""
    _, groups = moving()
    machine = groups[1].machine
    before = machine.loads()
    assert [(load.shard, load.keys, load.bytes) for load in before] == [(0, 1, len(K0) + 1), (1, 1, len(K1) + 1)]
    for _ in range(2):
        groups[1].get(K0)
    groups[1].write(put(K1, "w", 9))
    assert [load.reads for load in machine.loads()] == [before[0].reads + 2, before[1].reads]
    assert [load.writes for load in machine.loads()] == [before[0].writes, before[1].writes + 1]


def test_a_missing_right_causes_one_event_for_each_command():
    """None for a retry, for a write that was executed before the right was taken away, or for administrators."""
    events = []
    served = Group(1)
    served.machine = GroupMachine(1, events.append)
    served.configure(History(1).assign(1))
    served.apply(AdoptUsers(CLUSTER, Users(1, (User("bob", writes=("b",), reads=("b",)),))))
    session = served.apply(Open((0,), bytes(16), "user:bob"))[0].value

    def write(first, *keys):
        operations = [Operation("p", key, "v", session, first + place, 1) for place, key in enumerate(keys)]
        return [type(outcome) for outcome in served.apply(Write(tuple(operations), "user:bob"))]

    events.clear()
    assert write(1, "b", "c", "d") == [Done, ErrorOutcome, ErrorOutcome]
    assert events == [AccessDenied("user:bob", "write", 2)]
    assert write(1, "b", "c", "d") == [Done, ErrorOutcome, ErrorOutcome]
    served.apply(AdoptUsers(CLUSTER, Users(2, (User("bob"),))))
    assert write(1, "b") == [Done]
    assert events == [AccessDenied("user:bob", "write", 2)]
    assert write(4, "b") == [ErrorOutcome]
    served.machine.query(Read(("b", "c"), "user:bob"))
    served.machine.query(Read(("b", "c"), "admin:alice"))
    served.machine.query(Read(("b", "c")))
    assert events[1:] == [AccessDenied("user:bob", "write", 1), AccessDenied("user:bob", "read", 2)]


def test_only_its_user_can_close_a_session():
    _, groups = serving_both()
    group = groups[1]
    other = group.apply(Open((0,), b"t" * 16, "user:bob"))[0].value
    assert group.apply(CloseSessions(((0, other), (9, 1), (0, 99)))) == Done(0), (
        "another user's session, and missing ones"
    )
    assert group.write(append(K0, "w", 2)) == (Done(),)
    assert group.apply(CloseSessions(((0, 1), (0, other)), "user:bob")) == Done(1)
    assert group.apply(CloseSessions(((0, 1),))) == Done(1)
    assert group.write(append(K0, "x", 3)) == (Expired(),), "a late write is refused, never executed"
