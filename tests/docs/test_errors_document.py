"""docs/programming/errors.md has every error of a Clerk, with the right attributes; its example works."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

import twisted_kv
from twisted_kv import errors
from twisted_kv.asyncio import Clerk
from twisted_kv.testing import RealStore

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs" / "programming" / "errors.md").read_text()
ROWS = [[cell.strip().strip("`") for cell in line.split("|")[1:-1]] for line in PAGE.splitlines() if line[:1] == "|"]
NOT_OF_A_CLERK = ("StartRefused", "NoSuchGroup", "NoSuchShard", "GroupExists")
KINDS = [name for name in errors.__all__ if name[0].isupper() and name not in NOT_OF_A_CLERK]


def test_every_error_has_one_row() -> None:
    tables = PAGE.partition("## Exceptions")[2].partition("\n## ")[0]
    assert sorted(re.findall(r"^\| `(\w+)` \| .+ \|$", tables, re.MULTILINE)) == sorted(KINDS)


def test_the_attributes_of_the_errors() -> None:
    text = " ".join(PAGE.split())
    [unknown] = re.findall(r"`.definite` .+? is false only for (.+?), and for an error from", text)
    [retryable] = re.findall(r"`.retryable`, .+? is true only for ([^.]+)\.", text)
    kinds = {name: getattr(twisted_kv, name) for name in KINDS}
    assert {*re.findall(r"`(\w+)`", unknown)} == {name for name, kind in kinds.items() if not kind.definite}
    assert {*re.findall(r"`(\w+)`", retryable)} == {name for name, kind in kinds.items() if kind.retryable}


def test_errors_below_their_base_class() -> None:
    """The page says that those below BadRequest are requests that must be changed."""
    documented = [row[0] for row in ROWS if row[0] in KINDS]
    below = documented[documented.index("BadRequest") :]
    assert {*below} == {name for name in KINDS if issubclass(getattr(twisted_kv, name), errors.BadRequest)}


@pytest.mark.slow
def test_the_example_appends_once_although_the_store_pauses(kv_store: RealStore) -> None:
    [example] = re.findall(r"^```python\n(.*?)^```$", PAGE, re.DOTALL | re.MULTILINE)
    names: dict[str, Any] = {}
    exec(example, names)
    pauses: list[float] = []

    async def resume_after_two_errors(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 2:
            kv_store.resume()

    async def main() -> Any:
        async with Clerk(timeout=0.3) as clerk:
            await clerk.put("log", "", timeout=120)
            kv_store.pause()
            await names["append_once"](clerk, "log", "line;")
            return await clerk.get("log", timeout=120)

    names["sleep"] = resume_after_two_errors
    assert asyncio.run(main()) == "line;" and len(pauses) >= 2
