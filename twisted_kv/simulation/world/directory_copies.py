"""Copies members' directories for an operator to restore later, which docs/internals/storage.md forbids.

A copy is restored only if this does no harm: nothing may depend on what the member acknowledged or promised since then.
At any other time an acknowledged write could be lost, and no program could detect it.
"""

import os
import shutil
from collections.abc import Sequence

from twisted_kv.consensus.types import Restored


class DirectoryCopies:
    """The latest copy of each member's directory."""

    def __init__(self) -> None:
        self._logs: dict[str, Restored] = {}

    def take(self, path: str, log: Restored) -> None:
        """Copy the directory of a process that has ended.

        Args:
            log: the content of its log.
        """
        shutil.rmtree(_copy_path(path), ignore_errors=True)
        shutil.copytree(path, _copy_path(path))
        self._logs[path] = log

    def restore(self, path: str) -> None:
        """Replace a directory by its copy."""
        shutil.rmtree(path)
        os.rename(_copy_path(path), path)
        del self._logs[path]

    def can_restore(
        self, path: str, log: Restored, leader: Restored, others: Sequence[Restored], chained: bool
    ) -> bool:
        """Return whether a directory can safely revert to its older copy, as all others have its whole log.

        Args:
            log: the content of its log now.
            leader: the log of its leader.
            others: the logs of all other members.
            chained: whether the group uses Raft. A Paxos node must not use a ballot twice.
        """
        copied = self._logs.get(path)
        if copied is None or _last_index(copied) >= _last_index(log):
            return False
        if not chained and copied.hard_state.term != log.hard_state.term:
            return False
        return all(has_log_of_leader(other, leader, log) for other in others)


def _copy_path(path: str) -> str:
    return f"{path}~copy"


def has_log_of_leader(log: Restored, leader: Restored, before: Restored) -> bool:
    """Whether a log has the leader's term and all its entries, and the leader's log is no older than ``before``."""
    if log.hard_state.term != leader.hard_state.term or leader.hard_state.term < before.hard_state.term:
        return False
    begin = max(log.boundary.index, leader.boundary.index)
    logs = [{entry.index: entry for entry in each.entries if entry.index > begin} for each in (log, leader)]
    is_complete = set(logs[0]) == set(range(begin + 1, _last_index(leader) + 1))
    return is_complete and logs[0] == logs[1] and _last_index(leader) >= _last_index(before)


def _last_index(log: Restored) -> int:
    return log.entries[-1].index if log.entries else log.boundary.index
