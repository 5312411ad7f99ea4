"""Lists the texts that contain each word: ``twisted-kv mapreduce inverted-index --source text/ --into index/``."""

import re
from collections.abc import Iterator


def map(key: str, text: str) -> Iterator[tuple[str, str]]:
    """Yield the key of a text once for each of its words."""
    for word in set(re.findall(r"\w+", text.lower())):
        yield word, key


def reduce(word: str, keys: list[str]) -> list[str]:
    """Return the keys of the texts with a word. They arrive in order, and are stored as JSON."""
    return keys
