"""Rebuilds the state of a replica from its files: the rows of the checkpoint, then the log entries.

The files are opened read-only, also while the server runs.
"""

from contextlib import closing
from pathlib import Path
from typing import Any, Final

from twisted_kv.common.codec import Codec
from twisted_kv.consensus.types import Entry
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.storage.data_store import Snapshot
from twisted_kv.storage.schema import DATA, LOG
from twisted_kv.storage.sqlite_file import open_reader

READ_ATTEMPTS_MAX: Final = 5
_ENTRIES: Codec[Entry] = Codec(Entry)


def digest_at(directory: Path, gid: int, index: int) -> int:
    """Return the digest of the state at an applied index, computed from a replica's files.

    Raises:
        AssertionError: the files do not contain this index.
    """
    for _ in range(READ_ATTEMPTS_MAX):
        machine: Any = GroupMachine(gid) if gid else ControllerMachine()
        with closing(Snapshot(str(directory / DATA.file))) as snapshot:
            at = snapshot.index
            machine.load(snapshot.batches(None, 1 << 40))
        with closing(open_reader(str(directory / LOG.file))) as log:
            found = log.execute("SELECT entry FROM entries WHERE idx > ? AND idx <= ? ORDER BY idx", (at, index))
            entries = [_ENTRIES.decode(entry) for (entry,) in found.fetchall()]
        # A checkpoint between the two reads may have compacted entries after the rows that were read.
        if at <= index and [entry.index for entry in entries] == list(range(at + 1, index + 1)):
            break
    else:
        raise AssertionError(f"{directory}: rows at {at}, entries {[entry.index for entry in entries]}, wanted {index}")
    for entry in entries:
        for command in entry.commands:
            machine.apply(entry.index, command)
    digest: int = machine.digest()
    return digest
