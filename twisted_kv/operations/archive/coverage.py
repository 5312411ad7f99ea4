"""Finds out which times of a running cluster its folder of backups can restore, and whether a full backup is needed.

All functions block, and raise one of STORAGE_ERRORS.
"""

import os
from datetime import datetime
from math import inf
from operator import attrgetter

from twisted_kv.operations.admin.backup_folders import list_backups
from twisted_kv.operations.admin.backup_targets import MANIFEST, Target
from twisted_kv.operations.archive.ranges import Base, RestorableRange, find_ranges, in_sequence
from twisted_kv.operations.archive.reports import FolderCoverage
from twisted_kv.operations.archive.segments import Line, SegmentName
from twisted_kv.state_machine.hosts import LastBackup


def survey(folder: Target, cluster: str, line: str) -> FolderCoverage:
    """Return the coverage of a cluster. This reads all manifests and lists segments, but reads none."""
    whole = [each for each in list_backups(folder) if each.cluster == cluster and each.is_whole]
    last = None
    if newest := max([each for each in whole if not each.is_given_up], key=attrgetter("rank"), default=None):
        last = LastBackup(newest.target.location, datetime.fromisoformat(newest.begun).timestamp())
    earlier = None
    for found in sorted(find_ranges(folder), key=lambda each: (each.line.name == line, each.until), reverse=True):
        if found.line.belongs_to(cluster):
            base, segment = _oldest_usable_base(found)
            if base is not None and found.line.name == line:
                return FolderCoverage(
                    line, base.time, None, last, os.path.basename(base.backup.target.location), segment
                )
            if base is not None:
                earlier = base.time, found.until
                break
    return FolderCoverage(line, None, earlier, last)


def is_still_there(folder: Target, coverage: FolderCoverage) -> bool:
    """Return whether two files of a coverage still exist. This cheaply reveals a folder that was emptied."""
    if coverage.newest is None:
        return True
    has_base = MANIFEST in (folder.child(coverage.base).listing() or ())
    return has_base and Line(folder, coverage.line).has(SegmentName(*coverage.newest))


def _oldest_usable_base(found: RestorableRange) -> tuple[Base | None, SegmentName | None]:
    """Return the oldest base after which no segment is missing, and the newest segment."""
    names = [*found.line.names()]
    sequence = in_sequence(names, found.bases[0].stamp)
    missing = max([name.after for stamp, name in sequence if name.after > stamp], default=-inf)
    return next((base for base in found.bases if base.stamp >= missing), None), names[-1] if names else None
