"""Reads the keys in the directory of a stopped server, for ``dump --from``: its checkpoint, and the log after it.

As in a recovery, every entry of the log counts as committed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

from twisted_kv.admin.backup_sources import is_complete
from twisted_kv.admin.import_export import to_seconds
from twisted_kv.admin.import_formats import StoredKey
from twisted_kv.admin.redis_collections import Report, refuse
from twisted_kv.cluster_status.number_ranges import format_ranges
from twisted_kv.errors import CommandRefused, StartRefused
from twisted_kv.replica.membership.recovery import read_survivor
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.storage.directory import open_directory


def read_keys(path: str, report: Report = refuse) -> Iterator[StoredKey]:
    """Yield the keys of the newest whole copy of each shard, also of one that the group was handing over.

    ``report`` is called if the group was receiving shards of which it has no whole copy.

    Raises:
        CommandRefused: the directory is in use, damaged, or not that of a member of a group.
    """
    try:
        machine = _load(path)
    except StartRefused as refused:
        raise CommandRefused(str(refused)) from None
    whole = sorted(
        [copy for copy in machine.copies if is_complete(copy.state)], key=lambda copy: (copy.shard, copy.num)
    )
    if partial := sorted({copy.shard for copy in machine.copies} - {copy.shard for copy in whole}):
        report(f"the shards {format_ranges(partial)} had not arrived here yet: their former group has their keys")
    for keys in {copy.shard: copy.contents.keys for copy in whole}.values():
        for key in sorted(keys):
            value, (remaining_ms, lease) = keys.get(key), keys.end_of(key)
            assert value is not None
            yield StoredKey(key, value, to_seconds(remaining_ms), lease != 0)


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
