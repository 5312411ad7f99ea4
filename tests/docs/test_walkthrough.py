"""Runs the two trials of docs/controllers-and-groups, and compares their output with the pages.

``…`` in the output on the page matches any text within a line; on a line of its own, it matches any lines.
"""

import re
import shutil
from pathlib import Path

import pytest

from tests.docs.page_runner import run_blocks, shell_blocks, with_free_ports, working_directory
from tests.support.manual_pages import page_text

TRIALS = {
    "sharded-store": page_text("sharded-store"),
    "by-hand": page_text("by-hand").partition("## A local cluster")[2].partition("\n## ")[0],
}


def pattern_of(shown: str) -> re.Pattern[str]:
    """Return a pattern for the output on the page. The width of columns may differ."""
    lines = []
    for line in shown.splitlines():
        words = [re.escape(word).replace("…", ".*") for word in line.split()]
        lines.append("(?:.*\n)*" if words == [".*"] else " ".join(words) + "\n")
    return re.compile("".join(lines))


@pytest.mark.long
@pytest.mark.process
@pytest.mark.skipif(not shutil.which("bash"), reason="the pages are for bash")
@pytest.mark.parametrize("page", TRIALS)
def test_the_output_is_the_one_on_the_page(page: str, tmp_path: Path) -> None:
    blocks = shell_blocks(with_free_ports(TRIALS[page]))
    assert len(blocks) == TRIALS[page].count("```sh") > 0
    with working_directory(tmp_path) as directory:
        outputs = run_blocks([block for block, _ in blocks], directory)
    for (block, shown), output in zip(blocks, outputs, strict=True):
        printed = "".join(" ".join(line.split()) + "\n" for line in output.splitlines())
        assert pattern_of(shown).fullmatch(printed), f"{block}\nprinted\n{output}"


def test_differences_are_detected() -> None:
    assert pattern_of("a  b … d\n…\nend\n").fullmatch("a b c d\nx\ny\nend\n")
    assert pattern_of("a\n…\n").fullmatch("a\n")
    assert not pattern_of("a b\n").fullmatch("a c\n")
    assert not pattern_of("a\n").fullmatch("a\nb\n")
    assert not pattern_of("").fullmatch("Traceback\n")
