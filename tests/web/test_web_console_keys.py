from base64 import b64encode
from typing import Any

import pytest
import pytest_twisted
from msgspec.structs import astuple
from twisted.internet.defer import Deferred, succeed

from twisted_kv.client.calls.key_scans import PageRequest
from twisted_kv.common.constants import MIB
from twisted_kv.common.entry import Entry
from twisted_kv.errors import BadRequest, NotAuthorized, WrongType
from twisted_kv.state_machine.commands import RangePage
from twisted_kv.state_machine.group.range_reads import rest_after
from twisted_kv.state_machine.users import User, Users
from twisted_kv.web.console_keys import DATA_BYTES_MAX, PAGE_KEYS, TEXT_CHARACTERS_MAX, read_keys, read_value

USERS = Users(1, (User("bob", reads=("b/", "a/")),))


class Store(dict[str, Any]):
    """Entries in memory, read with the functions of a Clerk; ``pages`` are the requests."""

    def __init__(self, *entries: Entry) -> None:
        self.entries = {entry.key: entry for entry in entries}
        self.pages: list[PageRequest] = []
        self["page"], self["entry"] = self.read_page, self.read_entry

    def read_page(self, request: PageRequest, *, timeout: float) -> Deferred[RangePage]:
        self.pages.append(request)
        start, end = request.bounds
        keys = sorted(key for key in self.entries if start <= key and (end is None or key < end))
        page = keys[: request.keys_max]
        rest = rest_after(page[-1], request.bounds, False) if len(keys) > len(page) else None
        return succeed(RangePage(tuple(page), tuple(astuple(self.entries[key]) for key in page), len(page), rest))

    def read_entry(self, key: str, *, timeout: float) -> Deferred[Entry | None]:
        return succeed(self.entries.get(key))


def asked(**texts: str) -> dict[str, str]:
    return {name: b64encode(text.encode()).decode() for name, text in texts.items()}


@pytest_twisted.ensureDeferred
async def test_all_keys_are_read_page_by_page() -> None:
    names = [f"k{number:03}é" for number in range(2 * PAGE_KEYS + 5)]
    store = Store(*[Entry(name, "x", 1, 1, 1) for name in names], Entry("other", "x", 1, 1, 1))
    found: list[str] = []
    start: str | None = ""
    while start is not None:
        page = await read_keys(store, USERS, "", asked(prefix="k", start=start))
        assert len(page["keys"]) <= PAGE_KEYS
        found += [line["key"] for line in page["keys"]]
        start = page["next"]
    assert found == names
    assert len(store.pages) == 3


@pytest_twisted.ensureDeferred
async def test_what_is_shown_of_a_key() -> None:
    store = Store(Entry("k", "é", 7, 5, 2, 12.5, 2**61 + 1), Entry("l", b"\xff", 8, 8, 1))
    page = await read_keys(store, USERS, "", {})
    assert page == {
        "keys": [
            {"key": "k", "size": 2, "revision": 7, "ttl": 12.5, "lease": str(2**61 + 1)},
            {"key": "l", "size": 1, "revision": 8, "ttl": None, "lease": None},
        ],
        "next": None,
        "only": [],
    }


@pytest_twisted.ensureDeferred
async def test_a_user_reads_only_the_prefixes_that_he_may_read() -> None:
    """Also over the end of a page: the next one begins in the next prefix."""
    numbers = range(PAGE_KEYS)
    store = Store(*[Entry(f"{letter}/{number:03}", "x", 1, 1, 1) for letter in "abc" for number in numbers])
    first = await read_keys(store, USERS, "user:bob", {})
    second = await read_keys(store, USERS, "user:bob", asked(prefix="", start=first["next"]))
    keys = [line["key"] for line in first["keys"] + second["keys"]]
    assert keys == [f"{letter}/{number:03}" for letter in "ab" for number in numbers]
    assert (first["only"], second["next"]) == (["a/", "b/"], None)
    assert (await read_keys(store, USERS, "user:bob", asked(prefix="b/01")))["only"] == []


@pytest.mark.parametrize(("caller", "prefix"), [("user:bob", "c"), ("user:eve", ""), ("user:eve", "a/")])
@pytest_twisted.ensureDeferred
async def test_who_may_read_nothing_gets_an_error(caller: str, prefix: str) -> None:
    store = Store(Entry("c", "x", 1, 1, 1))
    with pytest.raises(NotAuthorized, match="may not read keys with this prefix; an administrator can grant it"):
        await read_keys(store, USERS, caller, asked(prefix=prefix))
    assert store.pages == []


@pytest_twisted.ensureDeferred
async def test_a_page_of_large_values_ends_early() -> None:
    store = Store(*[Entry(f"k{number:02}", b"x" * MIB, 1, 1, 1) for number in range(40)])
    read_page = store["page"]

    def one_by_one(request: PageRequest, *, timeout: float) -> Deferred[RangePage]:
        return read_page(PageRequest(request.bounds, False, 1, "entries"), timeout=timeout)  # type: ignore[no-any-return]

    store["page"] = one_by_one
    page = await read_keys(store, USERS, "", {})
    assert (len(page["keys"]), page["next"]) == (16, "k15\0")


@pytest_twisted.ensureDeferred
async def test_values() -> None:
    """Text as it is, bytes in hexadecimal, and of large values the beginning."""
    long_text, long_data = "é" * TEXT_CHARACTERS_MAX, b"\x00" * DATA_BYTES_MAX
    values = ["<b>é", b"\x00\xff", long_text, long_text + "x", long_data + b"x"]
    store = Store(*[Entry(str(number), value, 1, 1, 1) for number, value in enumerate(values)])
    found = [await read_value(store, asked(key=str(number))) for number in range(6)]
    assert found[0] == {"size": 5, "text": "<b>é", "is_cut": False}
    assert found[1] == {"size": 2, "hex": "00 ff", "is_cut": False}
    assert (found[2]["text"], found[2]["is_cut"]) == (long_text, False)
    assert (found[3]["text"], found[3]["is_cut"]) == (long_text, True)
    assert (found[4]["hex"], found[4]["is_cut"]) == (long_data.hex(" "), True)
    assert found[5] == {"size": None}


@pytest.mark.parametrize("wrong", ["é", "a", "/w==", 7, ["a"]])
@pytest_twisted.ensureDeferred
async def test_other_arguments_are_refused(wrong: Any) -> None:
    with pytest.raises((BadRequest, WrongType), match="Base64"):
        await read_keys(Store(), USERS, "", {"prefix": wrong})
