"""Counts how often each word occurs: ``twisted-kv mapreduce word-count --source text/ --into count/``."""

import re
from collections.abc import Iterator


def map(key: str, text: str) -> Iterator[tuple[str, int]]:
    """Yield 1 for each word of a text."""
    for word in re.findall(r"\w+", text.lower()):
        yield word, 1


def reduce(word: str, counts: list[int]) -> int:
    """Return the number of occurrences of a word."""
    return sum(counts)
