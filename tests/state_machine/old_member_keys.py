"""The keys of ``write_old_members.py``, and how both the old and the present version read them."""

from collections.abc import Mapping
from typing import Any

from twisted_kv.state_machine.commands import Read

CLUSTER, SHARDS, GIDS = "cluster-a", 2, (1, 2, 3)
KEYS = tuple(f"k{number}" for number in range(14))
NEW_DEFAULTS = ", is_locked=False, shard=-1, is_throttled=False"
"""Fields that WrongGroup lacks in the old versions."""


def read_keys(machine: Any, with_revisions: bool) -> list[str]:
    """Return what a group answers for each key, and the revisions of its shards."""
    answers = machine.query(Read(KEYS, entries=with_revisions))
    texts = [repr(answer).replace(NEW_DEFAULTS, "") for answer in answers]
    return [*texts, repr(with_revisions and machine.revisions(range(SHARDS)))]


def as_text(values: Mapping[str, Any]) -> list[str]:
    """Return the value of each key in a form that JSON can store."""
    return [repr(values.get(key)) for key in KEYS]
