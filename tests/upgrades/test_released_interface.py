"""The names that users and programs know from the last release still exist and have the same meaning.

``write_interface.py`` has listed them in ``interface.json``. New ones are allowed.
"""

import json
import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, NamedTuple

import pytest
import pytest_twisted

from tests.support.manual_pages import AUTODOC
from tests.upgrades.list_public_names import KEYWORD, imports, interface, printed_fields, script_functions
from tests.upgrades.list_server_answers import commands, login_names, remote_names, series, tls_node
from tests.upgrades.released_servers import Server, served
from twisted_kv.storage.directory import open_directory

RELEASED: dict[str, Any] = json.loads(Path(__file__).with_name("interface.json").read_text())
BREAKS = {"older_group", "queue_has_older_workers", "twisted_kv_queue_older_workers"}
"""The events and metrics that were removed on purpose. NEWS.md has an upgrade step for each."""


def lacking(released: Any, today: Any, path: str = "") -> list[str]:
    """Return what of ``released`` is not in ``today``. Lists of names are sets; an unknown value may be of any kind."""
    if isinstance(released, dict) and isinstance(today, dict):
        lost = [f"{path}/{name}" for name in released if name not in today and name not in BREAKS]
        both = [name for name in released if name in today]
        return lost + [each for name in both for each in lacking(released[name], today[name], f"{path}/{name}")]
    if isinstance(released, list) and isinstance(today, list):
        if all(isinstance(each, str) for each in released):
            return [f"{path}/{name}" for name in released if name not in today]
        if len(released) == len(today):
            pairs = enumerate(zip(released, today, strict=True))
            return [each for place, (old, new) in pairs for each in lacking(old, new, f"{path}/{place}")]
    unknown = released is None or (today is None and isinstance(released, str))
    return [] if unknown or released == today else [f"{path} is {today!r}, and was {released!r}"]


@pytest.fixture(scope="module")
def today() -> dict[str, Any]:
    """The interface of the present version."""
    return {**interface(), "printed": printed_fields()}


@pytest.mark.parametrize("part", ["errors", "events", "metrics", "ready", "services", "exit statuses", "printed"])
def test_nothing_is_missing(part: str, today: dict[str, Any]) -> None:
    assert lacking(RELEASED[part], today[part]) == []


def test_commands_accept_the_released_arguments(today: dict[str, Any]) -> None:
    for name, released in RELEASED["commands"].items():
        taken = today["commands"][name]
        may_be_left_out = [word.strip("[]") for word in taken]
        may_be_repeated = [word.removesuffix("...") for word in taken if word.startswith("-")]
        assert lacking(released, [*taken, *may_be_left_out, *may_be_repeated], name) == []
        assert not [word for word in taken if word.startswith("WORD") and word not in released], name


def test_imports_and_remote_names_take_the_same_arguments() -> None:
    before, today = RELEASED["imports"] | RELEASED["scripts"], imports(RELEASED["imports"]) | script_functions()
    assert lacking([*before], [*today]) == [], "these do not exist any more"
    returned = re.findall(r"^\.\. autoclass:: [\w.]+(\.\w+)\(\)$", AUTODOC, re.MULTILINE)
    for path, released in before.items():
        if path.replace(":", ".").endswith(tuple(returned)) and not hasattr(resolve_name(path), "__match_args__"):
            continue  # users do not call its constructor
        taken = today[path]
        places = [each for each in released if not each.startswith(KEYWORD)]
        assert len(taken) >= len(places), path
        for old, new in zip(places, taken, strict=False):
            assert new in (old, f"{old}="), path
        for new in [each for each in taken[len(places) :] if each not in released]:
            assert new.endswith("=") or new.startswith("*"), f"{path}: {new} is new and has no default"
        assert {each for each in released if each.startswith(KEYWORD)} <= set(taken), path


class Node(NamedTuple):
    """A kv-node of the present version, with its directories."""

    server: Server
    data: Path
    folder: Path


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    folder = tmp_path_factory.mktemp("node")
    with served(folder / "kv", "--web", "tcp:0:interface=127.0.0.1") as server:
        yield Node(server, folder / "kv", folder)


@pytest.mark.process
def test_commands_print_the_same_fields_and_exit_statuses(node: Node) -> None:
    assert lacking(RELEASED["typed"], commands(node.server, node.data, node.folder)) == []
    assert lacking(RELEASED["series"], series(node.server)) == []


def test_rows_can_be_selected_as_before_from_a_newer_file(tmp_path: Path) -> None:
    open_directory(str(tmp_path), ballast_bytes=0).close()
    with closing(sqlite3.connect(tmp_path / "data.sqlite3")) as connection:
        assert connection.execute("SELECT shard, num, space, name, value FROM rows").fetchall() == []


@pytest.mark.process
def test_logged_events_have_their_fields(node: Node) -> None:
    events = [event for event in node.server.events if event["event"] in RELEASED["events"]]
    assert {"server_started", "listening", "announced", "role_changed"} <= {event["event"] for event in events}
    for event in events:
        assert {"time", "level", "event", "system", "message", *RELEASED["events"][event["event"]]} <= event.keys()


@pytest.mark.process
@pytest_twisted.ensureDeferred
async def test_remote_calls_accept_the_same_arguments_and_return_the_same_types(node: Node) -> None:
    released = RELEASED["remote"]
    assert lacking(released, await remote_names(node.server.endpoint, released["sealed"])) == []


@pytest.mark.process
@pytest_twisted.ensureDeferred
async def test_users_log_in_by_the_same_names(tmp_path: Path) -> None:
    with tls_node(tmp_path) as endpoint:
        assert await login_names(endpoint) == RELEASED["login"]
