"""Members that convert at different checkpoints end with the same state, and answer as the old version did.

``write_old_members.py`` writes their directories with the state machines of that version.
"""

import json
import os
import subprocess
from collections import Counter
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.state_machine.old_member_keys import CLUSTER, GIDS, KEYS, SHARDS, as_text, read_keys
from tests.state_machine.scripted_groups import Group, History, carry_out, key_in, put
from tests.support.old_versions import LEVEL_4, LEVEL_5, extract
from tests.support.programs import python
from tests.support.row_helpers import read_rows
from twisted_kv.common.entry import Entry
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Configure, Done, Open, Read, Write
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import (
    AdminCommand,
    CreateCluster,
    Join,
    Leave,
    OpenAdminSession,
    QueryAudit,
    QueryConfiguration,
)
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.leader_tasks import AskDrop, NextConfiguration, Pull
from twisted_kv.state_machine.move_commands import PullRows
from twisted_kv.state_machine.replay.old_commands import OLD_MARK, OldCursor, OldInstall
from twisted_kv.state_machine.rows import BEGINNING, Row
from twisted_kv.storage.directory import open_directory

HISTORIES = int(os.environ.get("OLD_HISTORIES", "30"))


def old(command: Any) -> bytes:
    return OLD_MARK + GROUP_COMMANDS.encode(command)[1:]


def start_member(path: Path, gid: int) -> Group:
    """Open a directory, and apply the rest of its log."""
    member = Group(gid)
    if not gid:
        member.machine = ControllerMachine()
    with closing(open_directory(str(path), synchronous="OFF", ballast_bytes=0)) as directory:
        member.stored = {(row.shard, row.num, row.space, row.name): row.value for row in read_rows(directory.data)}
        member.machine.load(directory.data.batches())
        for entry in directory.log.restore().entries[directory.data.position()[0] :]:
            member.machine.apply(entry.index, *entry.commands)
    member.checkpoint()
    member.stored.pop((-1, 0, "members", "current"), None)  # a converted one has more fields, which are not read
    return member


def check_history(path: Path, seen: Counter[str]) -> None:
    expected = json.loads((path / "expected.json").read_text())
    members = {gid: [start_member(each, gid) for each in sorted((path / str(gid)).iterdir())] for gid in (0, *GIDS)}
    for gid, (first, *others) in members.items():
        for other in others:
            assert other.stored == first.stored, (path, gid)
            assert other.machine.digest() == first.machine.digest(), (path, gid)
        if gid:
            answered = expected["groups"][str(gid)]
            assert read_keys(first.machine, answered["counts"]) == answered["read"], (path, gid)
            seen.update([*first.phases().values(), f"counts: {answered['counts']}"])
    controllers = members.pop(0)[0].machine
    assert [*controllers.query(QueryAudit(1, 1000)).records] == expected["audit"], path

    groups = {gid: each[-1] for gid, each in members.items()}
    finish_moves(groups, controllers)
    if any(group.machine.needs_claim for group in groups.values()):
        return
    found = {}
    for group in groups.values():
        answers = zip(KEYS, group.machine.query(Read(KEYS)), strict=True)
        found |= {key: answer.value for key, answer in answers if isinstance(answer, Done)}
        for shard in group.machine.serving:
            assert group.machine.revisions([shard])[0] >= expected["highest"][shard], path
    assert len(found) == len(KEYS) and as_text(found) == expected["values"], path
    seen["finished"] += 1


def finish_moves(groups: dict[int, Group], controllers: Any) -> None:
    newest = controllers.query(QueryConfiguration(-1)).configuration
    configurations = [controllers.query(QueryConfiguration(num)).configuration for num in range(newest.num + 1)]
    history: Any = SimpleNamespace(newest=newest, configurations=configurations)
    while [
        command
        for group in groups.values()
        for task in group.machine.tasks()
        if isinstance(task, NextConfiguration | Pull | AskDrop)
        for command in carry_out(groups, group, task, history)
    ]:
        pass


@pytest.mark.long
@pytest.mark.parametrize(("commit", "first"), [(LEVEL_4, 0), (LEVEL_5, 1_000_000)])
def test_members_end_with_the_state_of_the_old_version(commit: str, first: int, tmp_path: Path) -> None:
    """Shards that were moving arrive, and no revision goes back."""
    script = python("-m", "tests.state_machine.write_old_members", package=extract(commit, tmp_path / "source"))
    subprocess.run([*script, str(tmp_path / "members"), str(first), str(HISTORIES)], check=True)
    seen: Counter[str] = Counter()
    for path in sorted((tmp_path / "members").iterdir()):
        check_history(path, seen)
    assert seen.keys() >= {"pulling", "handing", "leaving", "counts: True", "counts: False"}
    assert seen["finished"] > HISTORIES // 2


def test_an_old_command_after_a_new_one_is_ignored() -> None:
    """A Paxos leader can find it at an acceptor that the leaders before did not ask. Nobody got an answer to it."""
    group = Group(1)
    group.configure(History(SHARDS).assign(1, 1))
    before = group.machine.digest()
    assert group.machine.apply(2, old(Open((0,), b"n" * 16))) == Done(False)
    assert group.machine.digest() == before
    controllers = ControllerMachine()
    controllers.apply(1, GROUP_COMMANDS.encode(CreateCluster(CLUSTER, SHARDS, 1000)))
    before = controllers.digest()
    assert controllers.apply(2, old(OpenAdminSession(b"n" * 16))) == Done(False)
    assert controllers.digest() == before


@pytest.mark.parametrize(("mark", "former"), [(OLD_MARK, [2]), (b"", [1, 2])])
def test_old_commands_keep_only_former_groups_to_which_a_shard_refers(mark: bytes, former: list[int]) -> None:
    """Other controllers have applied them with the old version."""
    controllers = ControllerMachine()

    def apply(command: Any) -> Any:
        encoded = GROUP_COMMANDS.encode(command)
        return controllers.apply(1, mark + encoded[len(mark) :])

    apply(CreateCluster(CLUSTER, 1, 1000))
    session = apply(OpenAdminSession(b"n" * 16)).value
    changes = [Join(((1, ("a",)),)), Leave((1,)), Join(((2, ("b",)),)), Leave((2,)), Join(((3, ("c",)),))]
    answers = [apply(AdminCommand(session, number, number, change)) for number, change in enumerate(changes, 1)]
    assert [left.gid for left in answers[-1].configuration.former] == former


def test_a_shard_without_revisions_stays_above_its_earlier_owners() -> None:
    """They may have counted revisions, and sent the keys without them."""
    history, machine = History(SHARDS), GroupMachine(2)
    commands = [Configure(CLUSTER, history.assign(*gids), True) for gids in ((1, 1), (2, 1))]
    key = key_in(0, SHARDS)
    chunk = OldInstall(0, 2, 0, (Row(0, 1, "key", key, "v"),), OldCursor(None, True, 0), True, True, 1)
    for index, command in enumerate([*commands, chunk], 1):
        machine.apply(index, old(command))
    assert machine.query(Read((key,), entries=True)) == (Done(Entry(key, "v", 2 << 40, 2 << 40, 1)),)


def test_no_rows_of_a_served_shard_are_sent_while_old_commands_may_follow() -> None:
    """A new leader answers before it has applied its whole log, and the destination would miss these changes."""
    history, machine, shard = History(SHARDS), GroupMachine(1), shard_of("k", SHARDS)
    commands = [Configure(CLUSTER, history.assign(1, 1), True), Open((shard,), b"n" * 16), Write((put("k", "v", 1),))]
    for index, command in enumerate([*commands, Configure(CLUSTER, history.assign(2, 2), True)], 1):
        machine.apply(index, old(command))
    query = PullRows(shard, 1, BEGINNING, 1, False)
    assert machine.query(query).state == "handing"
    machine.apply(5, GROUP_COMMANDS.encode(Write((put("k", "w", 2),))))
    assert machine.query(query).state == "ahead"
