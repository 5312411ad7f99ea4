"""The state of a group beside its shards: rows, pending drops and digest."""

from collections.abc import Callable

from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.group.group_state import AppliedConfiguration, Controllers, GroupState, PendingDrop
from twisted_kv.state_machine.rows import MACHINE_SHARD, Row
from twisted_kv.state_machine.users import User, Users

OLD_OWNER = ShardOwner(7, 1, 4)
PENDING = PendingDrop(OLD_OWNER, ("tcp:old:1",))


def at(num: int, *members: GroupEntry) -> AppliedConfiguration:
    return AppliedConfiguration("c", True, Configuration(num=num, members=members))


def rows_of(state: GroupState) -> list[Row]:
    return [
        Row(shard, num, space, name, value)
        for (shard, num, space), values in state.take_changes().items()
        for name, value in values.items()
    ]


def filled() -> GroupState:
    state = GroupState()
    state.set_applied(at(4))
    state.set_users(Users(3, (User("bob", reads=("b/",)),)))
    state.set_controllers(Controllers(2, ("tcp:c4:1",)))
    state.add_pending_drop(0, 4, PENDING)
    state.add_pending_drop(12, 2, PENDING)
    return state


def test_the_state_can_be_restored_from_its_rows() -> None:
    state, again = filled(), GroupState()
    for row in rows_of(state):
        assert (row.shard, row.num) == (MACHINE_SHARD, 0)
        assert row.value is not None
        again.load(row, row.value)
    assert (again.applied, again.users, again.controllers, dict(again.pending_drops)) == (
        state.applied,
        state.users,
        Controllers(2, ("tcp:c4:1",)),
        dict(state.pending_drops),
    )
    assert again.digest() == state.digest()
    assert rows_of(state) == rows_of(again) == []


def test_a_removed_pending_drop_deletes_its_row() -> None:
    state = filled()
    rows_of(state)
    state.remove_pending_drop(0, 4)
    assert rows_of(state) == [Row(MACHINE_SHARD, 0, "owed", "0/4", None)]
    assert list(state.pending_drops) == [(12, 2)]


def test_pending_drops_follow_new_endpoints() -> None:
    state = filled()
    state.set_applied(at(5, GroupEntry(7, 1, ("tcp:new:1",))))
    assert state.pending_drops[0, 4] == PendingDrop(OLD_OWNER, ("tcp:new:1",))
    state.set_applied(at(6, GroupEntry(7, 6, ("tcp:other:1",))))  # other servers with the same gid
    assert state.pending_drops[12, 2].endpoints == ("tcp:new:1",)


def test_different_states_have_different_digests() -> None:
    digests = {filled().digest()}
    changes: tuple[Callable[[GroupState], None], ...] = (
        lambda state: state.set_applied(at(5)),
        lambda state: state.set_users(Users(4, ())),
        lambda state: state.remove_pending_drop(0, 4),
        lambda state: state.clear(),
    )
    for change in changes:
        state = filled()
        change(state)
        digests.add(state.digest())
    assert len(digests) == 5
    cleared = filled()
    cleared.clear()
    assert cleared.digest() == GroupState().digest()
