"""Reads the keys in a stopped server's directory, for ``dump --from``.

The checkpoint is loaded, and the log entries after it are applied. As in a recovery, every entry counts as committed.
"""

from collections.abc import Iterator
from contextlib import closing
from typing import Final

from twisted_kv.errors import CommandRefused, StartRefused
from twisted_kv.operations.admin.backup_sources import is_complete
from twisted_kv.operations.admin.key_pages import JobOrder, KeyPage
from twisted_kv.operations.admin.recover import last_written, set_last_written
from twisted_kv.operations.admin.redis_collections import Report, refuse
from twisted_kv.operations.cluster_status.number_ranges import format_ranges
from twisted_kv.replica.membership.recovery import read_survivor
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.records import numbers_of, value_in
from twisted_kv.storage.directory import open_directory

PAGE_KEYS: Final = 100


def read_keys(path: str, report: Report = refuse, prefix: str = "") -> Iterator[KeyPage]:
    """Yield pages of the keys with a prefix, from the newest complete copy of each shard in the directory.

    This includes shards that were being handed over to another group. ``report`` is called if the group was still
    receiving some shards, and has no complete copy of them.

    Raises:
        CommandRefused: the directory is in use, damaged, or not that of a member of a group.
    """
    written_at = last_written(path)
    try:
        machine = _load(path)
        set_last_written(path, written_at)  # timers count from it, also in the next dump
    except StartRefused as refused:
        raise CommandRefused(str(refused)) from None
    whole = sorted(
        [copy for copy in machine.copies if is_complete(copy.state)], key=lambda copy: (copy.shard, copy.num)
    )
    if partial := sorted({copy.shard for copy in machine.copies} - {copy.shard for copy in whole}):
        report(f"the shards {format_ranges(partial)} had not arrived here yet: their former group has their keys")
    for keys in {copy.shard: copy.contents.keys for copy in whole}.values():
        names, jobs = sorted([key for key in keys if key.startswith(prefix)]), JobOrder()
        for first in range(0, len(names), PAGE_KEYS):
            records = {key: keys.records[key] for key in names[first : first + PAGE_KEYS]}
            values = {key: value_in(record) for key, record in records.items()}
            page = KeyPage.with_ends(values, {key: keys.end_of(key) for key in records})
            jobs.hold(page, {key: numbers_of(record)[1] for key, record in records.items()})
            yield page
        yield from jobs.release()


def _load(path: str) -> GroupMachine:
    with closing(open_directory(path, create=False)) as directory:
        stored = read_survivor(path, directory.log, directory.data)
        if stored.facts["kind"] != "group":
            raise StartRefused(
                f"{path} belongs to a controller, which has no keys: name the directory of a server of a group"
            )
        machine = GroupMachine(int(stored.facts["gid"]))
        machine.load(directory.data.batches())
    for entry in stored.entries:
        for command in entry.commands:
            machine.apply(entry.index, command)
    return machine
