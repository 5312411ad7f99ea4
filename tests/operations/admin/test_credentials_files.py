"""Replacing a credentials file while its password changes."""

import errno
import os
import stat
from pathlib import Path
from typing import Any

import pytest

from twisted_kv.errors import BadRequest, CommandRefused, OutcomeUnknown
from twisted_kv.operations.admin.credentials_files import replacing_file
from twisted_kv.settings.client_environment import CredentialsFile

NEW = CredentialsFile(("tls:a:1",), "bob", "new", authority="PEM")


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "bob.toml").write_text("old")
    return tmp_path / "bob.toml"


def contents(file: Path) -> list[str]:
    return [each.read_text() for each in sorted(file.parent.iterdir())]


def fail(*_: Any) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.mark.parametrize(("keeps_mode", "mode"), [(True, 0o640), (False, 0o600)])
def test_the_file_is_replaced_after_the_change_and_keeps_its_owner(file: Path, keeps_mode: bool, mode: int) -> None:
    owner = (1234, 5678) if os.geteuid() == 0 else (file.stat().st_uid, file.stat().st_gid)
    os.chown(file, *owner)
    file.chmod(0o640)
    (link := file.with_name("link")).symlink_to(file)
    with replacing_file(link, NEW, keeps_mode, pytest.fail):
        assert file.read_text() == "old"
    assert link.is_symlink() and contents(file) == [NEW.text] * 2
    assert (stat.S_IMODE(file.stat().st_mode), file.stat().st_uid, file.stat().st_gid) == (mode, *owner)


def test_a_full_disk_prevents_the_change(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(CommandRefused, match="nothing was changed"), replacing_file(file, NEW, True, pytest.fail):
        pytest.fail("the password was changed")
    assert contents(file) == ["old"]


def test_a_rejected_change_leaves_only_the_old_file(file: Path) -> None:
    with pytest.raises(BadRequest), replacing_file(file, NEW, True, pytest.fail):
        raise BadRequest("no")
    assert contents(file) == ["old"]


@pytest.mark.parametrize("error", [OutcomeUnknown("timeout"), KeyboardInterrupt()])
def test_both_passwords_are_kept_if_the_outcome_is_unknown(file: Path, error: BaseException) -> None:
    warnings: list[str] = []
    with pytest.raises(type(error)), replacing_file(file, NEW, True, warnings.append):
        raise error
    assert contents(file) == ["old", NEW.text] and str(max(file.parent.iterdir())) in warnings[0]


def test_the_new_password_is_kept_if_the_rename_fails(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "replace", fail)
    with pytest.raises(CommandRefused, match=r"has changed.*\.new"), replacing_file(file, NEW, True, pytest.fail):
        pass
    assert contents(file) == ["old", NEW.text]
