"""Runs the examples on the pages about clients, keys, locks, queues, topics, watches and Perspective Broker.

``print`` must print the comment beside it, or the text below the example. Examples that are not whole programs run in
coroutines with Clerks of asyncio and of Twisted, and with threads without ``await`` and ``async``, as the pages say.
"""

import re
import textwrap
from pathlib import Path
from typing import Any

import pytest

from twisted_kv.blocking import Clerk

DOCS = Path(__file__).resolve().parents[2] / "docs"
BLOCK = re.compile(r"^```python\n(.*?)^```$\n(?:```text\n(.*?)^```$)?", re.DOTALL | re.MULTILINE)
EXAMPLES = [
    (example, shown)
    for page in ("clients.md", "keys.md", "locks.md", "queues.md", "topics.md", "watches.md")
    for example, shown in BLOCK.findall((DOCS / "programming" / page).read_text())
    if "print(" in example or not re.search(r"^(async def|def|class) ", example, re.MULTILINE)
]
PROGRAMS = [each for each in EXAMPLES if re.search(r"import .*\bClerk\b", each[0])]
[ADMINISTRATION] = [example for example, _ in EXAMPLES if "ControllerClerk" in example]
FRAGMENTS = [each for each in EXAMPLES if each not in PROGRAMS and each[0] != ADMINISTRATION]
[(PLAIN_CALLS, _), _] = BLOCK.findall((DOCS / "other-clients" / "perspective-broker.md").read_text())
AROUND = {
    "asyncio": """
import asyncio
from twisted_kv.asyncio import Clerk

async def main():
    async with Clerk() as clerk:
{lines}

asyncio.run(main())
""",
    "deferred": """
from twisted.internet.task import react
from twisted_kv import Clerk

async def main(reactor):
    clerk = Clerk()
{lines}
    await clerk.close()

react(main)
""",
    "blocking": """
from twisted_kv.blocking import Clerk

with Clerk() as clerk:
{lines}
""",
}


def expected(example: str, shown: str) -> str:
    """Return what an example prints, from its comments or from the text below it."""
    comments = re.findall(r"print\(.*\)  # (.*)$", example, re.MULTILINE)
    assert len(comments) == (0 if shown else example.count("print("))
    return shown or "".join(line + "\n" for line in comments)


def for_api(example: str, api: str) -> str:
    """Return the example as a reader of the page adapts it."""
    if api == "blocking":
        example = re.sub(r"await (\w+\.(?:started|lost))\b", r"\1.wait()", example)
        example = re.sub(r"\b(await|async) ", "", example)
    module = "twisted_kv" if api == "deferred" else f"twisted_kv.{api}"
    example = example.replace("from twisted_kv import ControllerClerk", f"from {module} import ControllerClerk")
    return AROUND[api].format(lines=textwrap.indent(example, " " * (4 if api != "asyncio" else 8)))


@pytest.fixture
def store(node: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """Let programs find the kv-node, which is empty."""
    monkeypatch.setenv("TWISTED_KV_CONTROLLERS", node)
    with Clerk() as clerk:
        clerk.delete_many(list(clerk.keys()))
    return node


def test_there_are_examples() -> None:
    assert len(PROGRAMS) >= 4 and len(FRAGMENTS) >= 19
    assert {api for api in ("asyncio", "blocking") if any(f"twisted_kv.{api}" in each for each, _ in PROGRAMS)}


@pytest.mark.long
@pytest.mark.usefixtures("store")
@pytest.mark.parametrize(("program", "shown"), PROGRAMS, ids=range(len(PROGRAMS)))
def test_a_program_prints_its_comments(program: str, shown: str, run: Any) -> None:
    assert run(program) == expected(program, shown) != ""


@pytest.mark.slow
@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("api", AROUND)
def test_the_examples_work_with_every_api(api: str, run: Any) -> None:
    """In one program, since most of the time is needed for its start; each begins with an empty store."""
    begin = 'await clerk.delete_many([key async for key in clerk.keys()])\nprint("example:")\n'
    printed = run(for_api("".join(begin + example for example, _ in FRAGMENTS), api))
    assert printed.split("example:\n")[1:] == [expected(example, shown) for example, shown in FRAGMENTS]


TWO_INSTANCES = """
from functools import partial
from twisted_kv.asyncio import Clerk

async def main():
    active = []

    async def work(name):
        active.append(name)
        try:
            await asyncio.Event().wait()
        finally:
            active.remove(name)

    async def is_active(name):
        while active != [name]:
            await asyncio.sleep(0.01)

    async with Clerk() as one, Clerk() as other, asyncio.timeout(60):
        running = [asyncio.create_task(run_service(one, "a", partial(work, "a")))]
        await is_active("a")
        running.append(asyncio.create_task(run_service(other, "b", partial(work, "b"))))
        while await other.count("election/") < 2:
            await asyncio.sleep(0.01)
        async for key, value in other.items("election/"):
            if value == "a":
                await other.delete(key)
        await is_active("b")
        for task in running:
            task.cancel()
        await asyncio.wait(running)
        print(active, [task.cancelled() for task in running])

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.usefixtures("store")
def test_one_instance_of_a_service_works(run: Any) -> None:
    """Another one takes over when the first does not lead any more."""
    [recipe] = [
        block for block, _ in BLOCK.findall((DOCS / "programming" / "locks.md").read_text()) if "run_service" in block
    ]
    assert run(recipe + TWO_INSTANCES) == "[] [True, True]\n"


@pytest.mark.long
@pytest.mark.parametrize("api", AROUND)
def test_the_example_for_administrators(api: str, own_node: str, run: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The servers of the group that joins need not run."""
    monkeypatch.setenv("TWISTED_KV_CONTROLLERS", own_node)
    assert run(for_api(ADMINISTRATION, api)) == ""


@pytest.mark.slow
def test_the_example_without_a_clerk(store: str, run: Any) -> None:
    """It names the default port of a kv-node."""
    assert run(PLAIN_CALLS.replace("7000", store.rpartition(":")[2])) == "v\n"
