"""Reads the keys in stopped servers' directories, for ``dump --from`` and ``restore --directory``.

The checkpoint is loaded, and the log entries after it are applied. As in a recovery, every entry counts as committed.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from typing import Final

from twisted_kv.consensus.types import Entry, Position
from twisted_kv.errors import CommandRefused, StartRefused
from twisted_kv.operations.admin.backup_sources import is_complete
from twisted_kv.operations.admin.key_pages import JobOrder, KeyPage
from twisted_kv.operations.admin.recover import last_written, set_last_written
from twisted_kv.operations.admin.redis_collections import Report, refuse
from twisted_kv.operations.cluster_status.number_ranges import format_ranges
from twisted_kv.replica.membership.recovery import Survivor, read_survivor, surviving_log
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.keys.records import numbers_of, value_in
from twisted_kv.state_machine.shards.shard_table import LocalShard
from twisted_kv.storage.directory import ReplicaDirectory, open_directory

PAGE_KEYS: Final = 100


def read_keys(path: str, report: Report = refuse, prefix: str = "") -> Iterator[KeyPage]:
    """Yield pages of the keys with a prefix, from the newest complete copy of each shard in the directory.

    This includes shards that were being handed over to another group. ``report`` is called if the group was still
    receiving some shards, and has no complete copy of them.

    Raises:
        CommandRefused: the directory is in use, damaged, or not that of a member of a group.
    """
    log = surviving_log([read_member(path)])
    machine = load_machine(log.survivor, log.entries)
    whole = complete_copies(machine)
    if partial := sorted({copy.shard for copy in machine.copies} - whole.keys()):
        report(f"the shards {format_ranges(partial)} had not arrived here yet: their former group has their keys")
    for copy in whole.values():
        yield from pages_of(copy.contents.keys, prefix)


def complete_copies(machine: GroupMachine) -> dict[int, LocalShard]:
    """Return the newest complete copy of each shard, in ascending order of shard."""
    whole = [copy for copy in machine.copies if is_complete(copy.state)]
    return {copy.shard: copy for copy in sorted(whole, key=lambda copy: (copy.shard, copy.num))}


def pages_of(keys: KeyTable, prefix: str = "") -> Iterator[KeyPage]:
    """Yield a shard's keys with a prefix. The keys by which workers find jobs come last, in the order of the jobs."""
    names, jobs = sorted([key for key in keys if key.startswith(prefix)]), JobOrder()
    for first in range(0, len(names), PAGE_KEYS):
        records = {key: keys.records[key] for key in names[first : first + PAGE_KEYS]}
        values = {key: value_in(record) for key, record in records.items()}
        page = KeyPage.with_ends(values, {key: keys.end_of(key) for key in records})
        jobs.hold(page, {key: numbers_of(record)[1] for key, record in records.items()})
        yield page
    yield from jobs.release()


def read_member(path: str) -> Survivor:
    """Return the log and the identity in a group member's directory. Raises CommandRefused."""
    with _opened(path) as directory:
        stored = read_survivor(path, directory.log, directory.data)
    if stored.facts["kind"] != "group":
        raise CommandRefused(
            f"{path} belongs to a controller, which has no keys: name the directory of a server of a group"
        )
    return stored


def load_machine(stored: Survivor, entries: Sequence[Entry]) -> GroupMachine:
    """Load a directory's checkpoint, and apply the entries that follow it. Raises CommandRefused."""
    machine = GroupMachine(int(stored.facts["gid"]))
    with _opened(stored.path) as directory:
        if Position(*directory.data.position()) != stored.position:
            raise CommandRefused(f"{stored.path} has changed while it was being read: stop its server")
        machine.load(directory.data.batches())
    for entry in entries:
        for command in entry.commands:
            machine.apply(entry.index, command)
    return machine


@contextmanager
def _opened(path: str) -> Iterator[ReplicaDirectory]:
    written_at = last_written(path)
    try:
        directory = open_directory(path, create=False)
        try:
            with closing(directory):
                yield directory
        finally:
            set_last_written(path, written_at)  # timers count from it, also when the directory is read again
    except StartRefused as refused:
        raise CommandRefused(str(refused)) from None
