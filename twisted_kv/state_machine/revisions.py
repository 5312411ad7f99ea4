"""Revision limits, and the command with which ``twisted-kv restore`` raises revisions above a backup's.

Each shard numbers its own changes, and a change's number is its *revision*. A cluster-wide counter would make every
write wait for the one group that owns the counter.
"""

from typing import Annotated, Final

import msgspec

from twisted_kv.common.codec import Codec

REVISION_MAX: Final = 1 << 62
REVISION_GAP: Final = 1 << 40
"""How many revisions a shard skips after a loss. No shard makes even a quarter as many changes."""


class RaiseRevisions(msgspec.Struct, frozen=True, array_like=True, tag="v"):
    """Raise each served shard's revision to this number, if it is lower.

    Result: Done(the served shards). ``cluster`` is the same as in other commands (commands.py).
    """

    revision: Annotated[int, msgspec.Meta(ge=1, le=REVISION_MAX)]
    cluster: str = ""


RAISE_REVISIONS: Codec[RaiseRevisions] = Codec(RaiseRevisions, 1 << 10)
