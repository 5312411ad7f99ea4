"""Recognizes rejections by servers that are too old for a call, so that it can be retried after their upgrade."""

from typing import Final

from twisted_kv.state_machine.transactions import LEVEL_1_CROSS_SHARD_BYTES_MAX, LEVEL_1_STEPS_MAX, NEW_VERBS
from twisted_kv.transport.protocol import ErrorAnswer

_UNKNOWN_TO_OLD_SERVERS: Final = (
    "Invalid enum value",
    "not a transaction: Invalid enum value",
    f"not a transaction: Expected `array` of length <= {LEVEL_1_STEPS_MAX} ",
    f"a transaction with keys of several shards has at most {LEVEL_1_CROSS_SHARD_BYTES_MAX} bytes",
)
"""How earlier releases reject a new verb, a new condition, and a transaction above their limits."""


def is_too_new(verb: str, answer: ErrorAnswer) -> bool:
    """Return whether a call was rejected because a server in the group is too old to support it."""
    return answer.error == "Unavailable" or (verb in NEW_VERBS and answer.text.startswith(_UNKNOWN_TO_OLD_SERVERS))
