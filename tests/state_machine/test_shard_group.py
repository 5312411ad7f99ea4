"""The state machine of a group, one rule for each test. Random runs are in test_shard_moves."""

import pytest
from msgspec.structs import replace

from tests.state_machine.group_examples import K0, K1, cluster, moving, serving_both
from tests.state_machine.scripted_groups import (
    CLUSTER,
    Group,
    History,
    append,
    installing,
    key_in,
    put,
    put_ttl,
    settle,
)
from tests.support.row_helpers import load_rows, rows_in
from tests.support.settings import machine_settings
from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import ROWS_CHUNK_BYTES
from twisted_kv.state_machine.commands import (
    GROUP_COMMANDS,
    AdoptControllers,
    Configure,
    Done,
    ErrorOutcome,
    KeepHistory,
    Operation,
    SetMembers,
    WrongGroup,
)
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import AskDrop, DropTaken, FollowUsers, HandOver, NextConfiguration, Pull
from twisted_kv.state_machine.members import GroupMember, Members
from twisted_kv.state_machine.move_commands import Drop, Dropped, Freeze, Install, PullAnswer, PullRows
from twisted_kv.state_machine.rows import BEGINNING, Cursor, Row
from twisted_kv.state_machine.shards.shard_table import KEYS_FREED_AT_ONCE
from twisted_kv.state_machine.shards.status import PENDING_TOLD_MAX, ConfigurationApplied, PhaseChanged
from twisted_kv.state_machine.status import MachineStatus, PendingShard

# ── served shards ──────────────────────────────────────────────────────────────────────────────────


def test_nothing_is_served_before_the_first_configuration():
    group = Group(1)
    assert group.write(put("k", "v", 1)) == (WrongGroup(0, 0),)
    assert group.get("k") == WrongGroup(0, 0)
    assert group.machine.tasks() == (NextConfiguration(1),)


def test_a_shard_without_a_previous_owner_starts_empty():
    history, groups = cluster(1, 2)
    history.assign(1, 2)
    settle(groups, history)
    assert groups[1].get(K0) == Done(None)
    assert groups[1].get(K1) == WrongGroup(1, 2)
    assert groups[2].get(K1) == Done(None)


def test_results_move_with_the_shard():
    """A retry at the new owner gets the result that the old one stored."""
    history, groups = serving_both()
    hashed = Operation("h", K0, "w", 1, 2, 1)
    assert groups[1].write(hashed) == (Done("v"),)
    history.assign(2, 1)
    settle(groups, history)
    value = groups[2].get(K0)
    assert groups[2].write(hashed) == (Done("v"),)
    assert groups[2].get(K0) == value
    # The shard that stayed has its own sessions: there, the same numbers are another operation.
    assert groups[1].write(append(K1, "w", 2)) == (Done(),)
    assert groups[2].open(0, b"n" * 16) == Done(1), "a repeated Open finds the session at the new owner"
    assert groups[2].open(0, b"m" * 16) == Done(2), "a new one does not reuse a number"


def test_a_damaged_command_raises_malformed():
    with pytest.raises(Malformed):
        GroupMachine(1).apply(1, b"\x01junkjunkjunk")


# ── configurations ─────────────────────────────────────────────────────────────────────────────────


def test_configurations_are_applied_one_by_one():
    """None is skipped, and a repeated command changes nothing."""
    history, groups = cluster(1)
    first, second = history.assign(1, 1), history.assign(1, 2)
    assert groups[1].configure(second) == Done(False)
    assert groups[1].configure(first) == Done(True)
    before = groups[1].machine.digest()
    assert groups[1].configure(first) == Done(False)
    assert groups[1].machine.digest() == before
    assert groups[1].machine.tasks() == (NextConfiguration(2),)


def test_a_moving_shard_delays_the_next_configuration():
    """In the source until the freeze, in the destination until the last chunk."""
    history, groups = moving()
    following = history.assign(1, 1)
    for gid in (1, 2):
        assert groups[gid].configure(following) == Done(False)
    assert groups[1].machine.tasks() == (FollowUsers(0), HandOver(0, 1, ShardOwner(2, 2, 2)))
    pull = (Pull(0, 2, ShardOwner(1, 1, 1), ("ep:1:1",), 0, BEGINNING, False),)
    assert groups[2].machine.tasks() == (FollowUsers(0), *pull), "tables of users are still fetched"
    groups[1].apply(Freeze(0, 1))
    assert groups[1].machine.tasks() == (NextConfiguration(3),)
    assert groups[1].configure(following) == Done(True)
    assert groups[1].phases() == {(0, 1): "leaving", (0, 3): "pulling", (1, 1): "serving"}


def test_groups_outside_the_configuration_follow_it():
    """A group that left still lets others copy its data, and keeps them until the destination confirms."""
    history, groups = serving_both()
    history.assign(2, 2)
    for gid in (3, 2, 1):
        groups[gid].configure(history.newest)
    assert groups[3].machine.status().configuration == 2
    assert groups[1].ask(0, 1, bytes_max=0).state == "ahead", "still served"
    assert groups[1].ask(0, 1, freeze=True).state == "rows"
    settle(groups, history)
    assert groups[1].machine.status() == MachineStatus(configuration=2, cluster=CLUSTER)


def test_status_shows_the_progress_of_a_moving_shard():
    """From the first chunk until the shard is served."""
    history, groups = serving_both()
    history.assign(2, 2)
    for gid in (3, 2, 1):
        groups[gid].configure(history.newest)
    destination = groups[2]
    pull = next(task for task in destination.machine.tasks() if isinstance(task, Pull))
    assert destination.machine.status().arriving == []
    answer = groups[1].ask(pull.shard, pull.source.num, bytes_max=0)
    assert answer.runs
    destination.apply(installing(answer, pull.shard, pull.num))
    (arriving,) = destination.machine.status().arriving
    assert arriving.shard == pull.shard and arriving.source == 1
    assert 0 < arriving.bytes <= arriving.total_bytes == answer.total_bytes
    settle(groups, history)
    assert destination.machine.status().arriving == []


def test_a_group_that_was_down_for_long_finds_its_data():
    """Group 2 misses three configurations, is asked for data too early, and then applies them all."""
    history, groups = serving_both()
    history.assign(2, 1)
    history.assign(3, 1)
    awake = {1: groups[1], 3: groups[3]}
    for group in awake.values():
        group.configure(history.configurations[2])
    groups[1].apply(Freeze(0, 1))
    for group in awake.values():
        group.configure(history.newest)
    _, pull = groups[3].machine.tasks()[:2]
    assert pull == Pull(0, 3, ShardOwner(2, 2, 2), ("ep:2:2",), 0, BEGINNING, False)
    assert groups[2].ask(0, 2) == PullAnswer("wait"), "the copy does not exist yet, but was not deleted"
    assert groups[2].apply(Drop(0, 2)) == Done(False)
    assert groups[1].ask(0, 1).state == "rows", "group 1 keeps it, though it has applied later configurations"
    settle(groups, history)
    assert groups[3].get(K0) == Done("v")


def test_another_controller_is_refused():
    """Another cluster id, or another configuration under a known number."""
    history, groups = serving_both()
    foreign = History(2)
    foreign.assign(2, 2)
    other_content = groups[1].configure(foreign.newest)
    assert isinstance(other_content, ErrorOutcome)
    history.assign(1, 1, members=(1, 2))
    before = groups[1].machine.digest()
    other_cluster = groups[1].configure(history.newest, cluster="cluster-b")
    assert isinstance(other_cluster, ErrorOutcome) and CLUSTER in other_cluster.text
    more_shards = History(3)
    more_shards.assign(1, 1, 1)
    assert isinstance(groups[1].configure(more_shards.assign(1, 1, 2)), ErrorOutcome)
    assert groups[1].machine.digest() == before
    assert groups[1].configure(history.newest) == Done(True)


def test_a_contradictory_configuration_is_refused_as_a_whole():
    """The controllers were restored from an older state and created other configurations."""
    _, groups = serving_both()
    member = GroupEntry(1, 1, ("ep:1:1",))
    retold = Configuration(2, (0, 1), (member,), (ShardOwner(1, 1, 1), ShardOwner(1, 1, 2)), (None, None), (), 1000)
    before = groups[1].machine.digest()
    assert isinstance(groups[1].configure(retold), ErrorOutcome)
    assert groups[1].machine.digest() == before
    assert groups[1].get(K0) == Done("v"), "shard 0 is not parked: nothing was applied"


def test_a_gid_may_belong_to_other_servers_later():
    """Gid 1 left and joined again with other servers, which copy the data of the old ones."""
    history, groups = serving_both()
    history.assign(2, 2)
    settle(groups, history)
    history.assign(1, 2)
    old, new = groups[1], Group(1)
    for configuration in history.configurations[1:]:
        old.configure(configuration, mine=configuration.num < 3)
        new.configure(configuration, mine=configuration.num == 3)
    assert old.phases() == {}
    assert new.phases() == {(0, 3): "pulling"}
    assert old.get(K0) == WrongGroup(0, 0), "with its own gid or a number the client would try this server again"
    assert new.get(K0) == WrongGroup(3, 2)
    settle({1: new, 2: groups[2]}, history)
    assert new.get(K0) == Done("v")


def test_parked_data_is_pulled_by_other_servers_with_the_same_gid():
    """All groups left; then other servers join under the old gid."""
    history, groups = serving_both()
    history.assign(0, 0)
    groups[1].configure(history.newest)
    history.assign(1, 1)
    old, new = groups[1], Group(1)
    old.configure(history.newest, mine=False)
    assert set(old.phases().values()) == {"leaving"}
    for configuration in history.configurations[1:]:
        new.configure(configuration, mine=configuration.num == 3)
    assert new.machine.tasks()[1] == Pull(0, 3, ShardOwner(1, 1, 1), ("ep:1:1",), 0, BEGINNING, False)
    rows = old.ask(0, 1, bytes_max=10_000)
    new.apply(installing(rows, 0, 3))
    assert new.get(K0) == Done("v")


# ── moves ──────────────────────────────────────────────────────────────────────────────────────────


def test_two_groups_exchange_shards():
    """Neither group waits until its own copy is complete."""
    history, groups = cluster(1, 2)
    history.assign(1, 2)
    settle(groups, history)
    for gid, (shard, key) in {1: (0, K0), 2: (1, K1)}.items():
        groups[gid].open(shard)
        groups[gid].write(put(key, f"from {gid}", 1))
    history.assign(2, 1)
    for group in groups.values():
        group.configure(history.newest)
    assert groups[1].phases() == {(0, 1): "handing", (1, 2): "pulling"}
    groups[1].apply(Freeze(0, 1))
    assert groups[1].ask(0, 1).state == "rows", "before it has received anything itself"
    settle(groups, history)
    assert (groups[2].get(K0), groups[1].get(K1)) == (Done("from 1"), Done("from 2"))
    assert groups[1].phases() == {(1, 2): "serving"}


def test_unaffected_and_arrived_shards_are_served_at_once():
    """One of two new shards is complete; it is served while the other is still missing."""
    history, groups = cluster(1, 2, 3, shards=3)
    history.assign(1, 3, 2)
    settle(groups, history)
    history.assign(2, 2, 2)
    for group in groups.values():
        group.configure(history.newest)
    groups[1].apply(Freeze(0, 1))
    answer = groups[1].ask(0, 1)
    groups[2].apply(installing(answer, 0, 2))
    keys = [key_in(shard, 3) for shard in range(3)]
    assert groups[2].get(keys[0]) == Done(None)
    assert groups[2].get(keys[1]) == WrongGroup(2, 3)
    assert groups[2].get(keys[2]) == Done(None)
    for shard in (0, 2):
        assert groups[2].open(shard) == Done(1)
        assert groups[2].write(put(keys[shard], "v", 1)) == (Done(),), "writes too"
    assert groups[2].configure(history.assign(2, 2, 2, members=(1, 2, 3))) == Done(False)


def test_chunks_are_installed_once_and_in_order():
    """Repeated, late and missing chunks change nothing."""
    _, groups = moving()
    groups[1].apply(Freeze(0, 1))
    chunks, answer = [], PullAnswer("ahead")
    while not answer.last and len(chunks) < 9:
        answer = groups[1].ask(0, 1, answer.cursor, bytes_max=1)
        chunks.append(installing(answer, 0, 2, len(chunks)))
    assert len(chunks) == 4, "a key, the revision, a session, the counter"
    destination = groups[2]
    assert destination.apply(chunks[1]) == Done(False), "a gap"
    assert destination.apply(chunks[-1]) == Done(False), "the last chunk first"
    assert destination.apply(chunks[0]) == Done(True)
    assert destination.apply(chunks[0]) == Done(False), "repeated"
    assert destination.apply(installing(answer, 0, 1, 1)) == Done(False), "of another configuration"
    assert destination.get(K0) == WrongGroup(2, 1), "an incomplete copy is not served"
    assert [destination.apply(chunk) for chunk in chunks[1:]] == [Done(True)] * 3
    destination.write(append(K0, "w", 2))
    assert [destination.apply(chunk) for chunk in chunks] == [Done(False)] * 4, "late, after a client wrote"
    assert destination.get(K0) == Done("vw")


def test_a_copy_is_dropped_only_after_it_was_received():
    """An early Drop is refused and a repeated one confirmed."""
    _, groups = moving()
    assert groups[1].apply(Drop(0, 1)) == Done(False), "HANDING"
    groups[1].apply(Freeze(0, 1))
    answer = groups[1].ask(0, 1, bytes_max=10_000)
    groups[2].apply(installing(answer, 0, 2))
    assert groups[2].machine.tasks() == (NextConfiguration(3), AskDrop(0, 1, ShardOwner(1, 1, 1), ("ep:1:1",)))
    assert groups[1].apply(Drop(0, 1)) == Done(True)
    assert groups[1].apply(Drop(0, 1)) == Done(True)
    assert groups[1].ask(0, 1) == PullAnswer("gone")
    assert groups[2].apply(Dropped(0, 1)) == Done(True)
    assert groups[2].apply(Dropped(0, 1)) == Done(False)
    assert groups[2].machine.tasks() == (NextConfiguration(3),)


def test_only_the_destination_can_read_freeze_and_drop_a_copy():
    _, groups = moving()
    for frozen in (False, True):
        for freeze in (False, True):
            refused = groups[1].machine.query(PullRows(0, 1, BEGINNING, 10_000, freeze, 1, destination=3))
            assert refused == ErrorOutcome("NotAuthorized", "shard 0 of configuration 1 is not for group 3")
        assert groups[1].phases()[0, 1] == ("leaving" if frozen else "handing")
        assert groups[1].apply(Drop(0, 1, 1, destination=3)) == refused
        groups[1].apply(Freeze(0, 1))
    answer = groups[1].machine.query(PullRows(0, 1, BEGINNING, 10_000, True, 1, destination=2))
    assert answer.state == "rows"
    groups[2].apply(installing(answer, 0, 2))
    assert groups[1].apply(Drop(0, 1, 1, destination=2)) == Done(True)
    # A deleted copy is "gone" for every group.
    assert groups[1].machine.query(PullRows(0, 1, BEGINNING, 1, False, 1, destination=3)) == PullAnswer("gone")


def test_a_late_drop_does_not_delete_a_newer_copy():
    """The shard moves to group 2 and back; only then the first copy is deleted, twice."""
    history, groups = moving()
    groups[1].apply(Freeze(0, 1))
    answer = groups[1].ask(0, 1, bytes_max=10_000)
    groups[2].apply(installing(answer, 0, 2))
    groups[2].write(append(K0, "w", 2))
    history.assign(1, 1, members=(1, 2))
    for gid in (1, 2):
        groups[gid].configure(history.newest)
    groups[2].apply(Freeze(0, 2))
    answer = groups[2].ask(0, 2, bytes_max=10_000)
    groups[1].apply(installing(answer, 0, 3))
    assert groups[1].phases()[0, 1] == "leaving" and groups[1].phases()[0, 3] == "serving"
    for _ in range(2):
        assert groups[1].apply(Drop(0, 1)) == Done(True)
        assert groups[1].get(K0) == Done("vw")
    groups[1].checkpoint()
    groups[1].restart()
    assert groups[1].get(K0) == Done("vw")
    assert groups[1].apply(Freeze(0, 1)) == Done(False)


def test_after_the_move_the_source_has_no_rows():
    """Keys, sessions and the state of the copy are deleted."""
    history, groups = serving_both()
    groups[1].checkpoint()
    assert {key[0] for key in groups[1].stored} == {-1, 0, 1}
    history.assign(2, 1)
    settle(groups, history)
    groups[1].checkpoint()
    assert {key[0] for key in groups[1].stored} == {-1, 1}


def test_a_pending_drop_uses_the_newest_endpoints():
    """Also if the source is no longer in the configuration."""
    history, groups = moving()
    groups[1].apply(Freeze(0, 1))
    answer = groups[1].ask(0, 1, bytes_max=10_000)
    groups[2].apply(installing(answer, 0, 2))
    previous = history.newest
    members = (GroupEntry(1, 1, ("ep:new",)), *previous.members[1:])
    groups[2].configure(Configuration(3, previous.shards, members, previous.holders, previous.sources, (), 1000))
    expected = AskDrop(0, 1, ShardOwner(1, 1, 1), ("ep:new",))
    assert expected in groups[2].machine.tasks()
    groups[2].configure(Configuration(4, previous.shards, (), previous.holders, previous.sources, (), 1000))
    assert expected in groups[2].machine.tasks()
    groups[2].checkpoint()
    groups[2].restart()
    assert expected in groups[2].machine.tasks()


def test_text_and_bytes_move_in_one_chunk():
    _, groups = moving()
    groups[1].write(put(key_in(0, 2, 1), b"\xff", 2))
    groups[1].apply(Freeze(0, 1))
    assert groups[2].apply(installing(groups[1].ask(0, 1, bytes_max=10_000), 0, 2)) == Done(True)
    assert (groups[2].get(K0), groups[2].get(key_in(0, 2, 1))) == (Done("v"), Done(b"\xff"))


def test_the_size_of_chunks_is_limited():
    _, groups = moving()
    for sequence in range(2, 402):
        groups[1].write(put(key_in(0, 2, sequence - 1), "x" * 999, sequence, sequence))
    groups[1].apply(Freeze(0, 1))
    answer = groups[1].ask(0, 1, bytes_max=10**9)
    assert not answer.last
    assert ROWS_CHUNK_BYTES // 2 < sum(row.size for row in rows_in(answer.runs)) <= ROWS_CHUNK_BYTES


# ── all groups leave ───────────────────────────────────────────────────────────────────────────────


def all_left():
    """Return a history and groups after all groups have left; group 1 has parked both shards."""
    history, groups = serving_both()
    history.assign(0, 0)
    settle(groups, history)
    assert groups[1].phases() == {(0, 1): "parked", (1, 1): "parked"}
    assert groups[1].get(K0) == WrongGroup(2, 0)
    assert groups[1].ask(0, 1) == PullAnswer("wait", last=True)
    return history, groups


def test_the_last_owner_keeps_the_data_for_another_group():
    """The next group to join copies them, then the last owner deletes them."""
    history, groups = all_left()
    history.assign(3, 3)
    settle(groups, history)
    assert groups[3].get(K0) == groups[3].get(K1) == Done("v")
    assert groups[3].write(put(K0, "v", 1)) == (Done(),), "sessions too"
    assert groups[1].phases() == {}


def test_the_last_owner_joins_again_and_serves_at_once():
    """The same servers as a new member; no key is written for it."""
    history, groups = all_left()
    groups[1].checkpoint()
    history.assign(1, 1)
    assert groups[1].configure(history.newest) == Done(True)
    assert groups[1].get(K0) == Done("v")
    assert groups[1].phases() == {(0, 3): "serving", (1, 3): "serving"}
    assert {(row[0], row[2]) for row in groups[1].checkpoint()} == {(-1, "configuration"), (0, "copy"), (1, "copy")}
    groups[1].write(append(K0, "w", 2))
    groups[1].checkpoint()
    groups[1].restart()
    # The copy moves under its new number, and its rows are deleted under the old one.
    history.assign(2, 1)
    settle(groups, history)
    assert groups[2].get(K0) == Done("vw")
    groups[1].checkpoint()
    assert {key[0] for key in groups[1].stored} == {-1, 1}


def test_a_gid_that_joins_again_pulls_current_data():
    """Its old copies are not used again."""
    history, groups = serving_both()
    history.assign(2, 2)
    settle(groups, history)
    groups[2].write(append(K0, "w", 2))
    history.assign(1, 2)
    settle(groups, history)
    assert groups[1].get(K0) == Done("vw")


# ── rows ───────────────────────────────────────────────────────────────────────────────────────────


def test_a_pull_continues_after_a_restart():
    """Chunk number, cursor and destination are part of the stored state."""
    history, groups = moving()
    groups[2].checkpoint()
    groups[1].apply(Freeze(0, 1))
    answer = groups[1].ask(0, 1, bytes_max=1)
    groups[2].apply(installing(answer, 0, 2))
    for how in ("log", "rows"):
        if how == "rows":
            for gid in (1, 2):
                groups[gid].checkpoint()
        for gid in (1, 2):
            groups[gid].restart()
        _, pull = groups[2].machine.tasks()
        assert (pull.chunk, pull.cursor) == (1, Cursor(("key", K0), False, 0))
        assert groups[1].machine.shards_status()[0]["taker"] == [2, 2, 2]
    settle(groups, history)
    assert groups[2].get(K0) == Done("v")


def test_a_checkpoint_writes_only_changed_rows():
    """Ten of 20,000 keys."""
    history, groups = cluster(1)
    history.assign(1, 1)
    settle(groups, history)
    keys = [f"{{{K0}}}{number}" for number in range(20_000)]
    groups[1].checkpoint()
    load_rows(groups[1].machine, [Row(0, 1, "key", key, "2 2 1\nv") for key in sorted(keys)])
    assert groups[1].checkpoint() == set()
    groups[1].open(0)
    groups[1].write(*[put(key, "w", sequence) for sequence, key in enumerate(keys[:10], 1)])
    written = groups[1].checkpoint()
    assert sum(key[2] == "key" for key in written) == 10
    assert len(written) <= 13, "a session, their counter, the revision"
    assert groups[1].checkpoint() == set()


def test_taken_changes_do_not_change_later():
    """Later commands are in the next changes."""
    _, groups = serving_both()
    taken = groups[1].machine.take_changes().rows
    before = dict(taken)
    groups[1].write(append(K0, "w", 2))
    assert taken == before
    assert taken[0, 1, "key", K0] == "2 2 1\nv"
    assert groups[1].machine.take_changes().rows[0, 1, "key", K0] == "3 2 2\nvw"


def test_clear_resets_the_state():
    """Also changes that were not taken yet. A snapshot is loaded into an empty state."""
    _, groups = moving()
    groups[1].checkpoint()
    tasks = groups[1].machine.tasks()
    groups[1].write(append(K0, "not taken yet", 2))
    groups[1].machine.clear()
    fresh = GroupMachine(1)
    assert groups[1].machine.digest() == fresh.digest()
    assert groups[1].machine.tasks() == fresh.tasks()
    changes = groups[1].machine.take_changes()
    assert (changes.dropped, changes.rows) == ([], {})
    load_rows(groups[1].machine, [Row(*key, value) for key, value in sorted(groups[1].stored.items())])
    assert groups[1].machine.tasks() == tasks
    assert groups[1].get(K0) == Done("v")


def test_rows_of_the_group_are_readable_json():
    _, groups = moving()
    groups[1].checkpoint()
    assert groups[1].stored[0, 1, "copy", ""] == '{"num":1,"state":{"phase":"handing","taker":[2,2,2]},"revision":2}'
    assert groups[1].stored[-1, 0, "configuration", "current"].startswith('{"cluster":"cluster-a","mine":true')


def test_replicas_agree():
    """The same commands give the same tasks, rows and digest; other commands another digest."""
    _, groups = moving()
    one, other = groups[1], Group(1)
    for index, command in enumerate(one.log, 1):
        other.machine.apply(index, GROUP_COMMANDS.encode(command))
    assert one.machine.digest() == other.machine.digest()
    assert one.machine.take_changes() == other.machine.take_changes()
    one.apply(Freeze(0, 1))
    assert one.machine.digest() != other.machine.digest()
    other.apply(Freeze(0, 1))
    one.write(put(K1, "x", 2))
    other.write(put(K1, "y", 2))
    assert one.machine.digest() != other.machine.digest()


def test_status_counts_keys_shards_and_moves():
    """A copy that is LEAVING is counted until it is deleted."""
    _, groups = moving()
    status = groups[1].machine.status()
    assert (status.keys, status.shards, status.copies, status.migrations) == (2, 2, 2, 1)
    assert status.bytes == len(K0) + len(K1) + 2
    assert status.sessions == 2
    groups[1].apply(Freeze(0, 1))
    assert groups[1].machine.status() == replace(
        status, shards=1, pending=[replace(status.pending[0], phase="leaving")]
    )
    assert groups[1].machine.configuration.num == 2
    assert groups[1].machine.cluster == CLUSTER
    assert groups[1].machine.shards_status()[0] == {
        "shard": 0,
        "num": 1,
        "phase": "leaving",
        "taker": [2, 2, 2],
        "keys": 1,
        "bytes": len(K0) + 1,
        "sessions": 1,
    }


def test_status_lists_moving_shards_with_the_other_group():
    """On both sides; shards that are simply served are not listed."""
    history, groups = serving_both()
    history.assign(2, 0)
    source, destination = groups[1], groups[2]
    for gid in (3, 2, 1):
        groups[gid].configure(history.newest)
    of_source = {line.shard: line for line in source.machine.status().pending}
    assert of_source[0] == PendingShard(0, 1, "handing", gid=2, keys=1, bytes=len(K0) + 1)
    assert (of_source[1].phase, of_source[1].gid) == ("parked", 0)
    [pulling] = destination.machine.status().pending
    assert pulling == PendingShard(0, 2, "pulling", gid=1, keys=0, bytes=0, total_bytes=0)
    destination.apply(installing(source.ask(0, 1, bytes_max=10_000, freeze=True), 0, 2))
    assert destination.machine.status().pending == [PendingShard(0, 1, "owed", gid=1)]
    settle(groups, history)
    assert destination.machine.status().pending == []
    assert [line.phase for line in source.machine.status().pending] == ["parked"]


def test_status_lists_a_limited_number_of_moving_shards():
    shards = PENDING_TOLD_MAX + 44
    group, history = Group(1), History(shards)
    group.configure(history.assign(*[1] * shards))
    group.configure(history.assign(*[0] * shards))
    status = group.machine.status()
    assert [line.shard for line in status.pending] == list(range(PENDING_TOLD_MAX))
    assert status.pending_untold == 44


def test_each_transition_causes_one_event():
    """One for each phase and configuration, since a configuration may move thousands of shards."""
    events, history = [], History(2)
    configuration, following = history.assign(1, 1), history.assign(2, 1)
    machine = GroupMachine(1, events.append)

    def apply(*commands):
        for index, command in enumerate(commands, 1):
            machine.apply(index, GROUP_COMMANDS.encode(command))

    apply(Configure(CLUSTER, configuration, True), Configure(CLUSTER, configuration, True))
    assert events == [ConfigurationApplied(1, 2), PhaseChanged("serving", (0, 1), 1)]
    events.clear()
    apply(Configure(CLUSTER, following, True), Freeze(0, 1), Freeze(0, 1), Drop(0, 1))
    assert events == [
        ConfigurationApplied(2, 1),
        PhaseChanged("handing", (0,), 2),
        PhaseChanged("leaving", (0,), 2),
        PhaseChanged("absent", (0,), 2),
    ]


def test_two_leaders_are_harmless():
    """Every command of the move is applied again, in source and destination."""
    history, groups = serving_both()
    history.assign(2, 1)
    settle(groups, history)
    digests = {gid: group.machine.digest() for gid, group in groups.items()}
    for group in groups.values():
        for command in [command for command in group.log if isinstance(command, Freeze | Install | Drop | Dropped)]:
            assert group.apply(command) in (Done(True), Done(False))
    assert {gid: group.machine.digest() for gid, group in groups.items()} == digests
    assert groups[2].get(K0) == groups[1].get(K1) == Done("v")


def test_status_counts_parked_shards():
    """A group may be shut down only when status shows that it has no data."""
    history, groups = serving_both()
    history.assign(0, 0)
    groups[1].configure(history.newest)
    status = groups[1].machine.status()
    assert (status.shards, status.migrations, groups[1].machine.configuration.num) == (2, 0, history.newest.num)


def test_discarded_keys_are_freed_in_steps():
    """Freeing all at once would block the reactor."""
    _, groups = moving()
    machine = groups[1].machine
    load_rows(machine, [Row(1, 1, "key", f"{{{K1}}}{number}", "2 2 1\nv") for number in range(KEYS_FREED_AT_ONCE + 10)])
    held = machine.shard_table.serving[1].contents
    machine.clear()
    assert machine.status().keys == 0
    before = len(held.keys)
    machine.free_memory()
    assert len(held.keys) == before - KEYS_FREED_AT_ONCE
    machine.free_memory()
    assert not held.keys


# ── recovered groups ───────────────────────────────────────────────────────────────────────────────


def recovered(group):
    """Apply the command at the end of the log of a recovered directory (replica/membership/recovery)."""
    before = group.machine.recoveries
    members = Members(identity=before.identity or "founded", former_identities=before.former_identities)
    recovery = SetMembers(members.recovered(GroupMember(3, "new", ""), f"recovery {before.count}"))
    assert group.apply(recovery) == recovery


def test_a_recovered_group_serves_from_the_next_configuration_on():
    """If it has the claim of its gid then. Other servers may serve the same shards until they read it."""
    history, groups = serving_both()
    group = groups[1]
    for _ in range(2):
        recovered(group)
        assert set(group.phases().values()) == {"parked"} and isinstance(group.get(K0), WrongGroup)
        group.checkpoint()
        group.restart()
        group.configure(history.assign(1, 1))
        assert set(group.phases().values()) == {"serving"} and group.get(K0) == Done("v")
        group.checkpoint()
        group.restart()


def test_only_moves_up_to_the_claim_can_have_been_made_by_lost_servers():
    """So a group deletes no later copy by itself, and gives up no later shard."""
    history, groups = serving_both()
    group = groups[1]
    assert not group.machine.may_be_lost(1)
    recovered(group)
    assert group.machine.may_be_lost(99)
    group.configure(history.assign(1, 1))
    claimed = group.machine.configuration.num
    group.checkpoint()
    group.restart()
    assert group.machine.may_be_lost(claimed) and not group.machine.may_be_lost(claimed + 1)
    group.configure(history.assign(2, 1))
    assert group.ask(0, 1, bytes_max=1 << 20).last
    assert not any(isinstance(task, DropTaken) for task in group.machine.tasks())
    recovered(group)
    assert any(isinstance(task, DropTaken) for task in group.machine.tasks())


def test_a_recovered_group_serves_no_moving_shard():
    """Neither one that it hands over nor one that arrives before it has the claim."""
    history, groups = moving()
    for gid in (1, 2):
        recovered(groups[gid])
    assert groups[1].phases() == {(0, 1): "leaving", (1, 1): "parked"}
    answer = groups[1].ask(0, 1, bytes_max=1 << 20)
    assert answer.last and groups[2].apply(installing(answer, 0, 2)) == Done(True)
    assert groups[2].phases() == {(0, 2): "parked"}
    groups[2].configure(history.assign(2, 1))
    assert groups[2].get(K0) == Done("v")


def test_controllers_are_adopted_in_the_order_of_their_changes():
    """A command can be logged again later. Those of another cluster are refused."""
    history, group = History(1), Group(1)
    history.assign(1)
    settle({1: group}, history)
    assert group.apply(AdoptControllers(CLUSTER, 2, ("c4",))) == Done(True)
    assert group.apply(AdoptControllers(CLUSTER, 1, ("c1",))) == Done(False)
    assert isinstance(group.apply(AdoptControllers("another", 9, ("c9",))), ErrorOutcome)
    assert group.machine.controllers.endpoints == ("c4",)


def test_a_frozen_copy_is_found_while_a_newer_one_arrives():
    history, groups = moving()
    groups[1].apply(Freeze(0, 1))
    groups[1].configure(history.assign(1, 1))
    assert groups[1].phases()[0, 3] == "pulling"
    assert [groups[1].machine.older_copy(shard, 3) for shard in (0, 1)] == [1, 0]
    assert groups[1].machine.older_copy(0, 1) == 0
    assert groups[1].ask(0, 1, bytes_max=1 << 20).last


def test_a_recovered_group_uses_no_number_again():
    """Lost servers may have given the next session to a client, and the next revision to another change."""
    history, groups = serving_both()
    group = groups[1]
    group.apply(KeepHistory((0,)))
    before = group.machine.revisions([0])[0]
    recovered(group)
    group.configure(history.assign(1, 1))
    assert group.open(0, b"m" * 16).value > 1 << 32 and group.open(0) == Done(1)
    assert group.write(put(K0, "w", 2)) == (Done(),)
    assert group.machine.revisions([0])[0] > before + (1 << 32)
    assert group.machine.changed_keys(0, before + 1) is None, "a watch of a lost revision must not go on"
    digest = group.machine.digest()
    group.checkpoint()
    group.restart()
    assert group.machine.digest() == digest


def test_the_destination_of_a_shard_uses_no_number_of_lost_servers_again():
    """They had sent it changes that the recovered directory lacks, so it asks only for later ones."""
    settings = machine_settings(sessions_max=2)
    _, groups = moving("v" * 500, settings)
    lost, survivor, destination = groups[1], Group(1, settings), groups[2]
    for command in lost.log:
        survivor.apply(command)
    lost.apply(KeepHistory((0,)))
    for sequence in range(2, 10):
        lost.write(append(K0, "w", sequence))
    cursor, chunk, caught_up = BEGINNING, 0, False
    while not caught_up:
        answer = lost.ask(0, 1, cursor)
        assert answer.state == "ahead"
        destination.apply(installing(answer, 0, 2, chunk))
        cursor, chunk, caught_up = answer.cursor, chunk + 1, answer.caught_up
    number, _ = lost.open(0, b"m" * 16).value, lost.write(append(K0, "w", 10))
    (revision,) = lost.machine.revisions([0])
    recovered(survivor)
    answer = survivor.ask(0, 1, cursor, 1 << 20, freeze=True)
    assert answer.last and destination.apply(installing(answer, 0, 2, chunk)) == Done(True)
    sessions = [destination.open(0, nonce * 16).value for nonce in (b"x", b"y")]
    assert min(sessions) > number
    assert destination.write(*[Operation("p", K0, "", session, 1, 1) for session in sessions]) == (Done(), Done()), (
        "the session of before was used least recently"
    )
    assert destination.machine.revisions([0])[0] > revision
    assert destination.machine.changed_keys(0, revision) is None, "a watch of a lost revision must not go on"


def test_a_shard_that_a_recovered_group_begins_again_uses_no_number_again():
    """Lost servers had applied the first configuration, too."""
    first = History(1).assign(2)
    lost, survivor = Group(2), Group(2)
    lost.configure(first)
    number, _ = lost.open(0).value, lost.write(put(K0, "lost", 1))
    recovered(survivor)
    survivor.configure(first)
    assert survivor.open(0, b"x" * 16).value > number
    assert survivor.machine.revisions([0]) > lost.machine.revisions([0])


def test_a_shard_that_a_recovered_group_receives_again_uses_no_number_again():
    """Lost servers had received it, too, and have served it."""
    history, groups = moving()
    lost, survivor = groups[2], Group(2)
    for command in lost.log:
        survivor.apply(command)
    last = installing(groups[1].ask(0, 1, bytes_max=1 << 20, freeze=True), 0, 2)
    lost.apply(last)
    number, _ = lost.open(0, b"m" * 16).value, lost.write(put(K0, "lost", 2))
    recovered(survivor)
    survivor.apply(last)
    survivor.configure(history.assign(2, 1))
    assert survivor.open(0, b"x" * 16).value > number
    assert survivor.machine.revisions([0]) > lost.machine.revisions([0])


def test_a_shard_of_a_recovered_group_is_copied_again():
    """Its destination has copied it from lost servers. It must get what was written since the recovery, and nothing
    that the recovered directory lacks."""
    history, groups = serving_both("v" * 500)
    lost, survivor, destination = groups[1], Group(1), groups[2]
    for command in lost.log:
        survivor.apply(command)
    following = [history.assign(1, 1), history.assign(2, 1)]
    for configuration in following:
        lost.configure(configuration)
        destination.configure(configuration)
    for sequence, key in enumerate(("b", "c", "d"), 2):
        lost.write(put(f"{{{K0}}}{key}", "lost", sequence))
    lost.write(put_ttl(f"{{{K0}}}d", "lost", 1000, 5))
    cursor, chunk, caught_up = BEGINNING, 0, False
    while not caught_up:
        answer = lost.ask(0, 1, cursor)
        destination.apply(installing(answer, 0, 3, chunk))
        cursor, chunk, caught_up = answer.cursor, chunk + 1, answer.caught_up
    recovered(survivor)
    survivor.configure(following[0])
    assert survivor.write(put(K0, "new", 2)) == (Done(),)
    survivor.configure(following[1])
    survivor.checkpoint()
    survivor.restart()
    assert survivor.write(put(f"{{{K0}}}c", "new", 3)) == (Done(),)
    groups[1] = survivor
    destination.checkpoint()
    settle(groups, history)
    destination.restart()
    assert destination.phases() == {(0, 3): "serving"}
    keys = [K0, *[f"{{{K0}}}{key}" for key in "bcd"]]
    assert [destination.get(key).value for key in keys] == ["new", None, "new", None]
    assert destination.machine.status().expiring == 0
