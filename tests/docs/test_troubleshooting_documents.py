"""The symptoms, with hosts and without, quote messages that exist."""

import ast
import doctest
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.page_runner import DOCS
from tests.support.manual_pages import page_text

PACKAGE = DOCS.parent / "twisted_kv"
EXAMPLE_NUMBER = re.compile(r"(?:group |node )?\d+")


def texts_of(module: Path) -> Iterator[str]:
    """Yield the strings of a module. Of a docstring, only the output of its examples counts."""
    nodes = list(ast.walk(ast.parse(module.read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            if node in docstrings:
                yield from (example.want for example in doctest.DocTestParser().get_examples(node.value))
            else:
                yield node.value


@pytest.mark.slow
def test_the_symptoms_quote_messages() -> None:
    """An operator searches the page for the text of a message, so a reworded message needs a new heading or row."""
    modules = [module for module in PACKAGE.rglob("*.py") if "simulation" not in module.relative_to(PACKAGE).parts]
    texts = "\n".join(text for module in modules for text in texts_of(module))
    pages = page_text("symptoms") + page_text("losses").partition("\n## Messages")[2]
    quoted = re.findall(r"`(.+?)`", "\n".join(re.findall(r"^### .*$|^\| `.+? \|", pages, re.MULTILINE)))
    assert len(quoted) > 80
    assert [text for text in quoted if any(part.strip() not in texts for part in EXAMPLE_NUMBER.split(text))] == []
