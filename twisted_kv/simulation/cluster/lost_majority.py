"""Recovers a group from a minority of its directories, as ``twisted-kv recover`` does (replica/membership/recovery).

By default, the directories together have every committed entry, so no acknowledged write is lost and all checkers
apply. The caller can instead choose directories that may be old.
"""

import zlib
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from itertools import combinations
from random import Random
from typing import NamedTuple

from twisted_kv.consensus.types import Entry, Position, Ready, Restored
from twisted_kv.errors import StartRefused
from twisted_kv.replica.membership.recovery import Survivor, check_survivors, read_survivor, recover, save_recovery
from twisted_kv.simulation.world.world import shuffled
from twisted_kv.storage.directory import ReplicaDirectory, open_directory


class Recovered(NamedTuple):
    """The result of a recovery: the member with which the group continues.

    Attributes:
        restored, position: its log, and the position of its last checkpoint.
        saved: what was saved in the log.
        first_lost: the index of the first committed entry that the group has lost, or 0 if it has lost none.
    """

    name: str
    restored: Restored
    position: Position
    saved: Ready
    first_lost: int


def recover_group(
    paths: Mapping[str, str], committed: Mapping[int, int], random: Random, left: Sequence[str] = ()
) -> Recovered | None:
    """Recover a group whose members have all stopped. Return None if that is impossible.

    Args:
        paths: name of each member → its directory.
        committed: index → checksum (``entry_checksum``) of all entries that were ever committed.
        left: the members whose directories remain. By default, a random minority that has all committed entries.
    """
    with ExitStack() as resources:
        directories: dict[str, ReplicaDirectory] = {}
        survivors: dict[str, Survivor] = {}
        for name, path in paths.items():
            directories[name] = open_directory(path, ballast_bytes=0, create=False)
            resources.callback(directories[name].close)
            survivors[name] = read_survivor(name, directories[name].log, directories[name].data)
        for names in [left] if left else shuffled(random, list(combinations(paths, (len(paths) - 1) // 2))):
            found = [survivors[name] for name in names]
            if not left and not _has_all([directories[name] for name in names], found, committed):
                continue
            try:
                check_survivors(found)
            except StartRefused:
                continue  # such as the directory of a server that was removed
            recovery = recover(found, _new_id(random), _new_id(random))
            chosen, entries = recovery.survivor, recovery.entries
            restored = directories[chosen.path].log.restore()
            save_recovery(directories[chosen.path].log, recovery)
            saved = Ready(hard_state=recovery.hard_state, cut=entries[0].index, entries=entries)
            kept = {entry.index: entry for entry in (*restored.entries, *entries)}
            lost = [
                index
                for index, checksum in committed.items()
                if index > chosen.position.index and (index not in kept or entry_checksum(kept[index]) != checksum)
            ]
            return Recovered(chosen.path, restored, chosen.position, saved, min(lost, default=0))
    return None


def recover_alone(path: str, random: Random) -> None:
    """Recover a group from one directory, even if that is missing committed entries. Raises StartRefused."""
    with closing(open_directory(path, ballast_bytes=0, create=False)) as directory:
        survivors = [read_survivor(path, directory.log, directory.data)]
        check_survivors(survivors)
        save_recovery(directory.log, recover(survivors, _new_id(random), _new_id(random)))


def _new_id(random: Random) -> str:
    return f"{random.getrandbits(128):032x}"


def entry_checksum(entry: Entry) -> int:
    """Return a checksum of the commands of an entry."""
    return zlib.crc32(b"\0".join(entry.commands))


def _has_all(
    directories: Sequence[ReplicaDirectory], survivors: Sequence[Survivor], committed: Mapping[int, int]
) -> bool:
    """Return whether every committed entry is in at least one of the directories."""
    applied = max(survivor.position.index for survivor in survivors)
    found = {
        (entry.index, entry_checksum(entry)) for directory in directories for entry in directory.log.restore().entries
    }
    return all(index <= applied or (index, checksum) in found for index, checksum in committed.items())
