"""Inputs of jobs, and their results by sequential programs that share no code with the package."""

import json
import re
from collections import Counter
from collections.abc import Mapping
from pathlib import Path


def python_texts(count: int | None = None) -> dict[str, str]:
    """Return the modules at the top of Python's library, as keys and values."""
    files = sorted(Path(json.__file__).parents[1].glob("*.py"))[:count]
    return {f"text/{file.name}": file.read_text(encoding="utf-8") for file in files}


def counted(texts: Mapping[str, str]) -> dict[str, str]:
    """Return the result of the word count."""
    counts = Counter(word for text in texts.values() for word in re.findall(r"\w+", text.lower()))
    return {f"out/{word}": str(count) for word, count in counts.items()}


def indexed(texts: Mapping[str, str]) -> dict[str, str]:
    """Return the result of the inverted index."""
    index: dict[str, dict[str, None]] = {}
    for key in sorted(texts):
        for word in re.findall(r"\w+", texts[key].lower()):
            index.setdefault(word, {})[key] = None
    return {f"out/{word}": json.dumps([*keys]) for word, keys in index.items()}
