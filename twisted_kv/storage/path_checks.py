"""Checks whether a path exists, without mistaking an unreadable path for a missing one.

The methods of ``pathlib`` return False after any error. A caller could then delete or overwrite data that it was
only unable to see.
"""

import errno
import stat
from pathlib import Path
from typing import Final

_MISSING: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def exists(path: Path) -> bool:
    """Return whether the path exists. Raises OSError if that is unknown, for example without permission."""
    return _mode(path) is not None


def is_file(path: Path) -> bool:
    """Return whether the path is a regular file. Raises OSError if that is unknown."""
    return stat.S_ISREG(_mode(path) or 0)


def _mode(path: Path) -> int | None:
    try:
        return path.stat().st_mode
    except ValueError:  # no file can have this name
        return None
    except OSError as error:
        if error.errno in _MISSING:
            return None
        raise
