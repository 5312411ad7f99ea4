"""A new store is not created inside an existing one, nor around it."""

import os
from pathlib import Path

import pytest

from twisted_kv.errors import StartRefused
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.nested_stores import NODE_PARTS, refuse_nested


@pytest.fixture
def kv(tmp_path: Path) -> Path:
    """Return the directory of a kv-node."""
    for part in NODE_PARTS:
        open_directory(str(tmp_path / "kv" / part), synchronous="OFF", ballast_bytes=0).close()
    return tmp_path / "kv"


@pytest.fixture
def replica(tmp_path: Path) -> Path:
    """Return the directory of a single replica."""
    open_directory(str(tmp_path / "r"), synchronous="OFF", ballast_bytes=0).close()
    return tmp_path / "r"


def refusal(path: Path, parts: tuple[str, ...]) -> str:
    with pytest.raises(StartRefused) as caught:
        refuse_nested(str(path), parts)
    assert "\n" not in caught.value.text
    return caught.value.text


@pytest.mark.parametrize("parts", [NODE_PARTS, ()], ids=["kv-node", "replica"])
@pytest.mark.parametrize("inside", ["group/new", "controller/new"])
def test_a_path_inside_a_node_is_refused(kv: Path, inside: str, parts: tuple[str, ...]) -> None:
    """The path has one or two levels too many."""
    line = refusal(kv / inside, parts)
    assert f"name {kv}, where a kv-node lies" in line and "inside that" in line


@pytest.mark.parametrize("part", NODE_PARTS)
def test_a_node_inside_its_own_part_is_refused(kv: Path, part: str) -> None:
    line = refusal(kv / part, NODE_PARTS)
    assert line.startswith(f"{kv / part} would be a new and empty store inside that in {kv}: name {kv}, ")


def test_a_path_around_a_store_is_refused(kv: Path) -> None:
    line = refusal(kv.parent, NODE_PARTS)
    assert f"around that in {kv}: name {kv}, where a kv-node lies" in line
    assert "around" in refusal(kv.parent, ())


def test_a_directory_of_another_kind_is_refused(kv: Path, replica: Path) -> None:
    assert "is the directory of a kv-node" in refusal(kv, ())
    assert "is the directory of a replica" in refusal(replica, NODE_PARTS)
    assert f"name {replica}, where a replica lies" in refusal(replica / "new", ())
    assert f"name {kv}" in refusal(kv / "new", NODE_PARTS)


def test_stores_may_have_a_common_parent(kv: Path, tmp_path: Path) -> None:
    """As with several servers on one machine, also below a directory named controller or group."""
    refuse_nested(str(tmp_path / "other"), NODE_PARTS)
    refuse_nested(str(tmp_path / "other"))
    refuse_nested(str(kv / "group-101"))


def test_existing_nested_stores_are_accepted(kv: Path, replica: Path) -> None:
    """Servers of earlier releases may have created them."""
    refuse_nested(str(kv), NODE_PARTS)
    refuse_nested(str(kv / "group"))
    open_directory(str(replica / "nested"), synchronous="OFF", ballast_bytes=0).close()
    refuse_nested(str(replica / "nested"))
    refuse_nested(str(replica))


def test_a_node_with_an_empty_part_is_accepted(kv: Path) -> None:
    """An empty part of a kv-node is checked when it is opened."""
    for file in (kv / "group").iterdir():
        file.unlink()
    refuse_nested(str(kv), NODE_PARTS)


def test_an_unreadable_directory_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def denied(path: str) -> None:
        raise PermissionError(path)

    (tmp_path / "x").mkdir()
    monkeypatch.setattr(os, "scandir", denied)
    refuse_nested(str(tmp_path))
