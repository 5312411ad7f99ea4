"""Keeps Redis listeners older than version 0.2.0 from erasing the consumer groups of a stream.

A stream is stored as several trees (state_machine/redis_values/stored_keys). Those listeners know only the first tree,
and drop the rest, which hold the consumer groups, when they store a change. A feature level cannot exclude them,
because a listener need not run on a member of the group. The group therefore refuses such a put. A newer listener that
really needs to remove the second tree sends an edit, or deletes the key first.
"""

import re
from typing import Final

import msgspec

from twisted_kv.common.constants import REDIS_PREFIXES
from twisted_kv.state_machine.keys.records import value_in
from twisted_kv.state_machine.rows import Value

REFUSAL: Final = "this stream has consumer groups, which this server is too old to keep: upgrade it, or use another one"

_FIRST_LINE: Final = re.compile(rb"\0expires=[0-9]{1,19} stream\n")
_STREAMS: Final = msgspec.msgpack.Decoder(tuple[msgspec.Raw, list[msgspec.Raw], msgspec.Raw])


def erases_consumer_groups(key: str, record: Value, value: bytes) -> bool:
    """Return whether a put would replace a stream that has consumer groups by one that has none."""
    return key.startswith(REDIS_PREFIXES) and _count_trees(value) == 1 and _count_trees(value_in(record)) > 1


def _count_trees(value: Value) -> int:
    """Return the number of trees of a stream; 0 for any other value."""
    if not isinstance(value, bytes) or (line := _FIRST_LINE.match(value)) is None:
        return 0
    try:
        return len(_STREAMS.decode(value[line.end() :])[1])
    except msgspec.DecodeError, RecursionError:
        return 0
