"""Programs from the released documents run with the present package, against a kv-node or a simulated cluster.

``programs.md`` contains them unchanged. Examples that consist of single lines run inside a small program.
"""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from typing import Any

import pytest

from tests.upgrades.released_contents import HERE
from tests.upgrades.released_servers import SECONDS, served

PAGES = {
    page: re.findall(r"^```python\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)
    for page, text in re.findall(
        r"^## (\S+)\n(.*?)(?=^## |\Z)", (HERE / "programs.md").read_text(), re.DOTALL | re.MULTILINE
    )
}
EXAMPLES = [
    pytest.param(example, id=f"{page}-{number}")
    for page, examples in PAGES.items()
    if page != "docs/testing.md"
    for number, example in enumerate(examples, 1)
]
TEMPLATE = """
from twisted.internet import reactor
from twisted.internet.defer import ensureDeferred
from twisted.internet.task import react
from twisted.spread import pb
from twisted_kv import ControllerClerk

async def main(controllers):
{lines}

react(lambda _: ensureDeferred(main([{node!r}])))
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The endpoint of a kv-node."""
    with served(tmp_path_factory.mktemp("node") / "kv") as server:
        yield server.endpoint


def test_every_page_has_examples() -> None:
    counts = {page: len(examples) for page, examples in PAGES.items()}
    assert counts == {"README.md": 1, "docs/clients.md": 5, "docs/testing.md": 2, "docs/protocol.md": 1}


@pytest.mark.process
@pytest.mark.parametrize("example", EXAMPLES)
def test_an_example_prints_what_it_says(example: str, node: str) -> None:
    """A comment after ``print`` contains the expected output; the README has none."""
    port = node.rpartition(":")[2]
    program = re.sub(r"tcp:127.0.0.1:700\d", node, example).replace('"127.0.0.1", 7102', f'"127.0.0.1", {port}')
    if "asyncio" not in program and "blocking" not in program and "react(" not in program:
        program = TEMPLATE.format(lines=textwrap.indent(program, "    "), node=node)
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=SECONDS, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")
    promised = re.findall(r"print\(.*\)  # (.*)$", example, re.MULTILINE)
    assert result.stdout.splitlines() == (promised or ["hello, world"] * example.count("print("))


@pytest.mark.slow
def test_the_example_of_a_simulated_cluster_runs() -> None:
    names: dict[str, Any] = {}
    for example in PAGES["docs/testing.md"]:
        exec(compile(example, "docs/testing.md", "exec"), names)
    names["test_one_guest_per_seat"]()
