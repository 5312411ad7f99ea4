"""The keys of a topic, and the transaction step that publishes an event (docs/internals/event-log.md).

A topic consists of the ordinary keys below, which start with ``topic/{NAME}/`` and are therefore in one shard.

================  ==============================================================================
 events/           the *head*: the number of the last event, and the time to live of new events
 events/NUMBER     an event. Numbers start at 1, have no gaps, and are padded so that they sort
 consumers/NAME    the number of the last event that this consumer has finished
 claims/NAME       exists while a process is working on the consumer's next event
================  ==============================================================================

A PUBLISH step names only the head. Its lock therefore covers the new event, because readers read the head too. So does
its permission, because the head is a prefix of the event's key.
"""

import re
from typing import Final, NamedTuple

from twisted_kv.common.constants import KEY_BYTES_MAX
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX
from twisted_kv.state_machine.operations import size_of
from twisted_kv.state_machine.rows import Value

PUBLISH: Final = "e"
"""The verb of a step that adds an event. Its ``ttl_ms``, unless 0, applies to this event and all later ones."""
TOPICS: Final = "topic/{"
KEEP_MS_DEFAULT: Final = 7 * 24 * 3600 * 1000
NUMBER_DIGITS: Final = 16
NUMBER_MAX: Final = 10**NUMBER_DIGITS - 1
TOPIC_KEY: Final = re.compile(r"topic/\{([^{}]+)\}/(events|consumers|claims)/(.*)", re.DOTALL)
"""Splits a key into the topic's name, the kind of key, and the rest."""
_HEAD: Final = re.compile(r"([0-9]{1,15}) ([1-9][0-9]{0,15})")


class TopicHead(NamedTuple):
    """The number of a topic's last event, and the time to live of new events."""

    last: int = 0
    keep_ms: int = KEEP_MS_DEFAULT

    def encode(self) -> str:
        """Return the value of the head key."""
        return f"{self.last} {self.keep_ms}"


def parse_head(value: Value | None) -> TopicHead | None:
    """Parse the value of a head key, which is None in a new topic. Return None if something else is stored there.

    >>> parse_head("17 1000"), parse_head(None).last, parse_head("17")
    (TopicHead(last=17, keep_ms=1000), 0, None)
    """
    if value is None:
        return TopicHead()
    found = _HEAD.fullmatch(value) if isinstance(value, str) else None
    return TopicHead(int(found[1]), int(found[2])) if found and int(found[2]) <= TTL_MS_MAX else None


def is_head(key: str) -> bool:
    """Return whether a key is the head of a topic whose events have valid keys."""
    found = TOPIC_KEY.fullmatch(key)
    return found is not None and found.group(2, 3) == ("events", "") and size_of(key) + NUMBER_DIGITS <= KEY_BYTES_MAX


def event_key(head: str, number: int) -> str:
    """Return the key of an event.

    >>> event_key("topic/{a}/events/", 17)
    'topic/{a}/events/0000000000000017'
    """
    return f"{head}{number:0{NUMBER_DIGITS}}"


def number_in(key: str) -> int:
    """Return the number in an event's key, or 0 if it is some other key."""
    digits = key[-NUMBER_DIGITS:]
    return int(digits) if digits.isascii() and digits.isdigit() and key[-NUMBER_DIGITS - 1] == "/" else 0


def position_in(value: Value) -> int | None:
    """Return the number of the last finished event, given the value of a consumer's key, or None if that is invalid.

    >>> position_in("17"), position_in("17 2 5f3a"), position_in(b"17")
    (17, 17, None)
    """
    found = re.fullmatch(r"([0-9]{1,16})( [0-9]{1,9} [0-9a-f]+)?", value) if isinstance(value, str) else None
    return None if found is None else int(found[1])
