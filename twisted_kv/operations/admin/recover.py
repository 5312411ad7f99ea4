"""``twisted-kv recover``: rebuilds a group from its surviving directories, as a group with a single voter.

See replica/membership/recovery. The directories are opened as a server would open them, so none of them may be in use.
The recovery is a single transaction in the log of the chosen directory.
"""

import os
import secrets
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any

from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.membership.fencing import EXCLUDED_FACT
from twisted_kv.replica.membership.recovery import Survivor, check_survivors, read_survivor, recover, save_recovery
from twisted_kv.storage.directory import ReplicaDirectory, open_directory
from twisted_kv.storage.schema import DATA, LOG

Report = dict[str, Any]


class LostGroup:
    """The surviving directories of a group, open and locked.

    Args:
        paths: the directories' paths.
        again: whether the group was already recovered once, from another directory.
    Raises:
        StartRefused: one of them is in use or damaged, they belong to different groups, or the group has a majority.
    """

    def __init__(self, paths: Sequence[str], resources: ExitStack, again: bool = False) -> None:
        written_at = {path: last_written(path) for path in paths}
        self._directories: dict[str, ReplicaDirectory] = {}
        self._is_changed = False
        for path in paths:
            self._directories[path] = open_directory(path, create=False)
            resources.callback(self._keep_age, path, written_at[path])
            resources.callback(self._directories[path].close)
        self._survivors = [read_survivor(path, each.log, each.data) for path, each in self._directories.items()]
        check_survivors(self._survivors, again)
        self._recovery = recover(self._survivors, secrets.token_hex(16), secrets.token_hex(16))
        self._written_at = written_at

    def _keep_age(self, path: str, written_at: float) -> None:
        if not self._is_changed:
            set_last_written(path, written_at)

    @property
    def name(self) -> int | str:
        """The number of the group, or "controller"."""
        facts = self._recovery.survivor.facts
        return "controller" if facts["kind"] == "controller" else int(facts["gid"])

    @property
    def identities(self) -> Sequence[str]:
        """The identities of the group, and of the groups from which it was recovered before."""
        members = self._recovery.survivor.members
        return (members.identity, *members.former_identities)

    def report(self) -> Report:
        """Describe the directories, and what would be done with them."""
        recovery = self._recovery
        voters = recovery.survivor.members.incarnations
        found = {each.node for each in self._survivors}
        return {
            "group": self.name,
            "directories": [self._describe(survivor) for survivor in self._survivors],
            "chosen": recovery.survivor.path,
            "lost": sorted(node for node in voters if node not in found),
            "index": recovery.entries[-1].index - 1,
            "empty_slots": len(recovery.empty_slots),
        }

    def _describe(self, survivor: Survivor) -> Report:
        return {
            "directory": survivor.path,
            "group": self.name,
            "node": survivor.node,
            "epoch": survivor.epoch,
            "index": survivor.last.index,
            "term": survivor.last.term,
            "applied": survivor.position.index,
            "written_at": round(self._written_at[survivor.path], 3),
        }

    def recover(self) -> None:
        """Make the chosen server the only voter. No server can use the other directories afterwards.

        Raises:
            SaveRefused: the disk of the chosen directory is full; nothing was changed.
        """
        self._is_changed = True
        save_recovery(self._directories[self._recovery.survivor.path].log, self._recovery)
        for path, directory in self._directories.items():
            if path != self._recovery.survivor.path:
                with suppress(SaveRefused):  # its server would learn that from the recovered one
                    directory.log.bind({EXCLUDED_FACT: self._recovery.identity})


def set_last_written(path: str, written_at: float) -> None:
    """Restore the files' modification times, which opening them has changed. They would otherwise look new."""
    for kind in (LOG, DATA):
        with suppress(OSError):
            os.utime(os.path.join(path, kind.file), (written_at, written_at))


def last_written(path: str) -> float:
    """Return when the files were last changed, in seconds since 1970."""
    files = [os.path.join(path, f"{kind.file}{ending}") for kind in (LOG, DATA) for ending in ("", "-wal")]
    return max([os.path.getmtime(file) for file in files if os.path.exists(file)], default=0.0)
