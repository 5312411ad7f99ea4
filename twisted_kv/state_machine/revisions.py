"""Limits of revisions, and the command with which ``twisted-kv restore`` raises them above those of a backup."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from twisted_kv.codec import Codec

REVISION_MAX: Final = 1 << 62
REVISION_GAP: Final = 1 << 40
"""How many revisions a shard skips after a loss. No shard makes even a quarter as many changes."""


class RaiseRevisions(msgspec.Struct, frozen=True, array_like=True, tag="v"):
    """Continue the revisions of all served shards from this number, where they are lower.

    Result: Done(the served shards). ``cluster`` as in other commands (commands.py).
    """

    revision: Annotated[int, msgspec.Meta(ge=1, le=REVISION_MAX)]
    cluster: str = ""


RAISE_REVISIONS: Codec[RaiseRevisions] = Codec(RaiseRevisions, 1 << 10)
