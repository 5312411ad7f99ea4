"""Refuses to create a store inside or around an existing one, which is most likely a mistake in ``--data``.

For example, ``--data ./kv/group`` for a store in ``./kv`` would start an empty store. Only file names are checked, and
only before a new store is created.
"""

import os
from collections.abc import Iterator, Sequence
from typing import Final

from twisted_kv.errors import StartRefused
from twisted_kv.storage.schema import DATA, LOG

NODE_PARTS: Final = ("controller", "group")
"""The subdirectories that hold a kv-node's two replicas."""


def holds_replica(path: str) -> bool:
    """Return whether this is the directory of a replica."""
    return any(os.path.lexists(os.path.join(path, kind.file)) for kind in (LOG, DATA))


def refuse_nested(path: str, parts: Sequence[str] = ()) -> None:
    """Check that a new store may be created here.

    Args:
        path: the store's directory.
        parts: the subdirectories of its replicas. It is empty if the directory is itself a replica.
    Raises:
        StartRefused: there is a store in this directory, its parent or a subdirectory.
    """
    path = os.path.abspath(path)
    if any(holds_replica(os.path.join(path, part)) for part in parts or (".",)):
        return
    for found in _stores_near(path, bool(parts)):
        if found == path:
            raise StartRefused(
                f"{path} is the directory of {_kind(found)}: start that with it, or name another directory for a new "
                "store"
            )
        place = "inside" if path.startswith(os.path.join(found, "")) else "around"
        raise StartRefused(
            f"{path} would be a new and empty store {place} that in {found}: name {found}, where {_kind(found)} lies, "
            "or a directory elsewhere for a new store"
        )


def _stores_near(path: str, of_node: bool) -> Iterator[str]:
    """Iterate over stores in this directory, its parent and its subdirectories."""
    above = os.path.dirname(path)
    for place in (path, above):
        if holds_replica(place):
            yield os.path.dirname(place) if _holds_node(os.path.dirname(place)) else place
        elif (place == path or of_node) and _holds_node(place):
            yield place
    for place in _subdirectories(path):
        if holds_replica(place) or _holds_node(place):
            yield place


def _subdirectories(path: str) -> list[str]:
    try:
        with os.scandir(path) as entries:
            return sorted(entry.path for entry in entries if entry.is_dir())
    except OSError:
        return []


def _holds_node(path: str) -> bool:
    return all(holds_replica(os.path.join(path, part)) for part in NODE_PARTS)


def _kind(store: str) -> str:
    return "a replica" if holds_replica(store) else "a kv-node"
