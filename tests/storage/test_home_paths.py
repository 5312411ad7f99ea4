import os
import pwd
from pathlib import Path

import pytest

from twisted_kv.storage.home_paths import expand_home


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a home directory that is not the working directory."""
    home, work = tmp_path / "home", tmp_path / "work"
    home.mkdir()
    work.mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(work)
    return home


def test_a_tilde_is_replaced_by_the_home_directory(home: Path) -> None:
    assert expand_home("~/kv") == str(home / "kv")
    assert expand_home("~") == str(home)
    user = pwd.getpwuid(os.getuid())
    assert expand_home(f"~{user.pw_name}/kv") == os.path.join(user.pw_dir, "kv")


@pytest.mark.parametrize("path", ["kv", "./~/kv", "/a/~", "a~", ""])
def test_other_paths_are_not_changed(path: str) -> None:
    assert expand_home(path) == path


def test_a_store_in_a_directory_named_tilde_is_reported(home: Path) -> None:
    """Earlier releases made a directory named ~."""
    old = Path("~/kv").absolute()
    old.mkdir(parents=True)
    assert expand_home("~/kv") == str(home / "kv")
    (old / "log.sqlite3").touch()
    (home / "kv").mkdir()
    with pytest.raises(ValueError) as caught:
        expand_home("~/kv")
    assert str(old) in str(caught.value) and str(home / "kv") in str(caught.value)
    (home / "kv" / "log.sqlite3").touch()
    assert expand_home("~/kv") == str(home / "kv")


def test_an_unknown_user_is_reported() -> None:
    with pytest.raises(ValueError, match="there is no user 'unknown-user'"):
        expand_home("~unknown-user/kv")
    Path("~unknown-user").touch()
    assert expand_home("~unknown-user") == str(Path("~unknown-user").absolute())
