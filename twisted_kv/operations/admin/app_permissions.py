"""The key prefixes that belong to one application, for ``user set --app``."""

from collections.abc import Iterable
from typing import Final

from twisted_kv.common.constants import REDIS_PREFIXES
from twisted_kv.errors import BadRequest

OBJECT_KINDS: Final = ("lock", "semaphore", "election", "once", "queue", "topic")
"""The keys of the coordination object NAME begin with ``KIND/{NAME}``."""
REDIS_CHANNELS: Final = "{redis:channels}"
MAPREDUCE: Final = "mapreduce"
"""A job that writes into PREFIX holds a lock under ``mapreduce/PREFIX``."""


def app_prefixes(name: str) -> tuple[str, ...]:
    """Return the prefixes of the keys under ``NAME/``, and of the objects called ``NAME`` or ``NAME/…``.

    Each prefix ends with a character that no application name can contain, so two applications never overlap.

    Raises:
        BadRequest: the name is invalid.

    >>> app_prefixes("shop")[:4]
    ('shop/', 'mapreduce/shop/', 'lock/{shop}', 'lock/{shop/')
    """
    if not name or any(character in name for character in "/{}"):
        raise BadRequest(f"{name!r} is not a valid application name: it must not be empty or contain a slash or braces")
    if name in (*OBJECT_KINDS, MAPREDUCE):
        raise BadRequest(f"{name!r} is not a valid application name: all applications have keys under {name}/")
    return f"{name}/", f"{MAPREDUCE}/{name}/", *[f"{kind}/{{{name}{end}" for kind in OBJECT_KINDS for end in "}/"]


def redis_prefixes(key_prefixes: Iterable[str], databases: Iterable[int]) -> tuple[str, ...]:
    """Return the stored prefixes of some Redis databases, and of the keys and channels with these prefixes.

    The keys are in database 0. A Redis client encodes them as UTF-8.

    >>> redis_prefixes(["shop:"], [3])
    ('redis:shop:', '{redis:channels}shop:', '{redis:3}')
    """
    stored = [prefix.encode(errors="surrogateescape").decode("latin-1") for prefix in key_prefixes]
    named = [space + prefix for prefix in stored for space in (REDIS_PREFIXES[0], REDIS_CHANNELS)]
    return *named, *[REDIS_PREFIXES[number] for number in databases]
