"""Expands ``~`` in paths that no shell has expanded, as in configuration files or in ``--data=~/kv``."""

import os


def expand_home(path: str) -> str:
    """Return a path with a leading ``~`` or ``~user`` replaced by that home directory.

    Earlier releases did not expand ``~``, and created a directory with that literal name. If the path exists only
    there, this function raises an error, so that an existing store is not silently replaced by an empty one.

    A path that the locale cannot encode is passed to the system as UTF-8, the encoding of configuration files.

    Raises:
        ValueError: there is no such user, or the path exists only under a directory named ``~``. The one-line message
            names both paths.

    >>> expand_home("/data/~"), expand_home("kv")
    ('/data/~', 'kv')
    """
    try:
        os.fsencode(path)
    except UnicodeEncodeError:
        path = os.fsdecode(path.encode())
    if not path.startswith("~"):
        return path
    home = os.path.expanduser(path)
    here = os.path.abspath(path)
    if home == path:
        if os.path.lexists(here):
            return here
        user = path[1:].partition("/")[0]
        unknown = f"there is no user {user!r}" if user else "the home directory is unknown: set HOME"
        raise ValueError(f"{path}: {unknown}; a file of that very name is ./{path}")
    if _is_not_empty(here) and not _is_not_empty(home):
        raise ValueError(
            f"{path} means {home}, where there is nothing, but there is {here}, which earlier releases used: move that "
            "to the former, or name it in full"
        )
    return home


def _is_not_empty(path: str) -> bool:
    """Return whether the path exists and is not an empty directory."""
    try:
        return bool(os.listdir(path))
    except NotADirectoryError:
        return True
    except OSError:
        return False
