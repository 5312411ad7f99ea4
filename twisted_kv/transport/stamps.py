"""Carries a group's stamp to its clients, so that a backup has no write without its causes (docs/internals/archive.md).

Every answer that shows data has the stamp, and a Clerk sends the highest one that it has seen with each write.
"""

from typing import Any, Final

import msgspec

from twisted_kv.common.codec import Codec
from twisted_kv.common.constants import WIRE_BODY_BYTES_MAX
from twisted_kv.state_machine.commands import ChangesPage, Done, PageAt, RangePage, Scanned
from twisted_kv.transport.protocol import KV_SCAN, KV_WAIT, Cut, Outcomes

_STAMPED: Final = frozenset({Outcomes, RangePage, Scanned, PageAt, ChangesPage, Cut})
_READ_VERBS: Final = (KV_SCAN, KV_WAIT)
"""These answer a transaction that only reads with a plain Done, which is also a stored format and has no stamp."""


class _StampedDone(msgspec.Struct, frozen=True, array_like=True, tag=Done.__struct_config__.tag):
    value: msgspec.Raw
    stamp: int = 0


_STAMPED_DONES: Final[Codec[_StampedDone]] = Codec(_StampedDone, WIRE_BODY_BYTES_MAX)


def with_stamp(answer: Any, verb: str, stamp: int) -> Any:
    """Return an answer with a stamp, to be encoded. One that shows no data is returned unchanged."""
    if type(answer) in _STAMPED:
        return msgspec.structs.replace(answer, stamp=stamp)
    if type(answer) is Done and verb in _READ_VERBS:
        return _StampedDone(msgspec.Raw(msgspec.msgpack.encode(answer.value)), stamp)
    return answer


class SeenStamp:
    """The highest stamp that one Clerk has seen."""

    def __init__(self) -> None:
        self.highest = 0

    def note(self, answer: Any, verb: str, encoded: object) -> None:
        """Note the stamp of an answer, which was decoded from ``encoded``."""
        if type(answer) in _STAMPED:
            self.raise_to(answer.stamp)
        elif type(answer) is Done and verb in _READ_VERBS:
            self.raise_to(_STAMPED_DONES.decode(encoded).stamp)

    def raise_to(self, stamp: int) -> None:
        """Note a stamp."""
        if stamp > self.highest:
            self.highest = stamp
