"""Deletes the archived changes that are older than every kept backup of their cluster.

As with backups, stamps decide and clocks do not, and a missing or unreadable file is never a reason to delete
anything. A line without a base is kept equally long, because ``changes`` and ``undo`` can still read it.

All functions block, and raise one of STORAGE_ERRORS.
"""

from collections.abc import Sequence

from twisted_kv.operations.admin.backup_folders import StoredBackup
from twisted_kv.operations.admin.backup_targets import Target
from twisted_kv.operations.archive.segments import find_lines


def delete_old_changes(folder: Target, cluster: str, kept: Sequence[StoredBackup]) -> None:
    """Delete the segments that no kept backup needs, and the remains of interrupted writes.

    Args:
        kept: all remaining backups of the cluster, or none if that is uncertain. No segment is deleted then.
    """
    stamps = [stamp for each in kept if (stamp := each.manifest.configuration.get("stamp")) is not None]
    based = {name for each in kept for name in each.lines}
    for line in find_lines(folder):
        if not line.belongs_to(cluster):
            continue
        newest = line.newest()
        if newest is not None:
            line.delete_unfinished(newest.last)
        if stamps and line.name not in based:
            line.delete_up_to(min(stamps) - 1)
        elif stamps and newest is not None:
            line.delete_up_to(min(*stamps, newest.last) - 1)  # an archiver continues from the newest segment
