"""Clients whose program names no controllers or credentials, and what they write to standard error."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from twisted_kv import BadRequest, Credentials
from twisted_kv.blocking import Clerk, ControllerClerk
from twisted_kv.settings.client_environment import CredentialsFile, find_controllers, find_credentials
from twisted_kv.testing import RealStore

TLS = ["tls:kv1:7001"]


def test_credentials_come_from_the_variables_of_the_command_line(monkeypatch, tmp_path):
    (tmp_path / "secret").write_bytes(b"\xef\xbb\xbfword \r\n")
    assert find_credentials(TLS) is None
    for name, value in {"TLS_CA": "ca.pem", "USER": "web", "SECRET_FILE": str(tmp_path / "secret")}.items():
        monkeypatch.setenv(f"TWISTED_KV_{name}", value)
    assert find_credentials(TLS) == Credentials("ca.pem", user="web", secret="word ")
    assert find_controllers(None) == ("tls:127.0.0.1:7000",)
    assert find_credentials(["tcp:127.0.0.1:7000"]) is None, "a program with plain endpoints works as before"
    with pytest.raises(BadRequest, match=r"ca\.pem: No such file"):
        Clerk(TLS)


@pytest.mark.parametrize(
    ("names", "cause"),
    [
        ("TLS_CERT", "need TWISTED_KV_TLS_CA"),
        ("TLS_CA USER", "needs both"),
        ("TLS_CA TLS_CERT USER SECRET_FILE", "exclude each other"),
        ("TLS_CA USER SECRET_FILE", "missing: No such file"),
    ],
)
def test_wrong_variables_are_named(monkeypatch, names, cause):
    for name in names.split():
        monkeypatch.setenv(f"TWISTED_KV_{name}", "missing")
    with pytest.raises(BadRequest, match=cause):
        find_credentials(TLS)


APPLICATION = """
import asyncio, twisted_kv.asyncio, twisted_kv.blocking

clerk, admin = twisted_kv.blocking.Clerk(), twisted_kv.blocking.ControllerClerk()
queue, loop, other = clerk.queue("mail"), asyncio.new_event_loop(), twisted_kv.asyncio.Clerk()
clerk.append("colour", "blue")
assert clerk.get("colour") == loop.run_until_complete(other.get("colour")) == "blue" and admin.query()

def use_the_store():
    queue.put("job")
    admin.set_user(f"user{len(admin.users().users)}")
    return clerk.increment("sold"), loop.run_until_complete(other.increment("sold")), queue.count()

def test_first(kv_store):
    assert use_the_store() == (1, 2, 1)

def test_second(kv_store):
    assert use_the_store() == (1, 2, 1)

def test_shared(shared_kv_store):
    assert use_the_store() == (1, 2, 1)

def test_own_store_in_between(kv_store):
    assert use_the_store() == (1, 2, 1)

def test_shared_again(shared_kv_store):
    assert use_the_store() == (3, 4, 2) and len(admin.users().users) == 2
"""


@pytest.mark.process
def test_clerks_at_the_top_of_a_module_use_the_store_of_each_test(tmp_path: Path, kv_store: RealStore) -> None:
    (tmp_path / "test_application.py").write_text(APPLICATION)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--rootdir", ".", "-c", os.devnull]
    environment = {name: value for name, value in os.environ.items() if name != "PYTEST_ADDOPTS"}
    with Clerk() as clerk:
        clerk.put("colour", "red")
        ended = subprocess.run([*command, "."], cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert "5 passed" in ended.stdout, ended.stdout + ended.stderr
        assert dict(clerk.items()) == {"colour": "red"}


@pytest.mark.process
@pytest.mark.parametrize(
    ("setup", "beginning"),
    [("", "twisted-kv: Only 1 of 2"), ("logging.basicConfig()", "WARNING:twisted_kv:Only 1 of 2")],
)
def test_a_guarantee_that_is_given_up_is_reported_once(kv_store: RealStore, setup: str, beginning: str) -> None:
    controllers = [kv_store.endpoint, "unix:/none"]
    program = (
        f"import logging, twisted_kv.blocking\n{setup}\nwith twisted_kv.blocking.Clerk({controllers}) as c: c.get('k')"
    )
    errors = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stderr
    [line] = [line for line in errors.splitlines() if "given controllers" in line]
    assert line.startswith(beginning)


@pytest.mark.slow
def test_the_credentials_argument_can_be_the_path_of_a_file(tmp_path: Path, kv_store: RealStore) -> None:
    file = tmp_path / "app.toml"
    with pytest.raises(BadRequest, match=r"app\.toml cannot be read"):
        Clerk(credentials=str(file))
    with RealStore() as other, Clerk(other.endpoint) as direct:
        direct.put("store", "the file's")
        file.write_text(CredentialsFile((other.endpoint,)).text)
        with Clerk(credentials=str(file)) as clerk, ControllerClerk(credentials=file) as admin:
            assert clerk.get("store") == "the file's", "the file overrides the environment"
            assert other.endpoint in repr(admin.query())
        with Clerk(kv_store.endpoint, credentials=file) as clerk:
            assert clerk.get("store") == "", "the argument overrides the file"


@pytest.mark.slow
def test_a_relative_credentials_path_survives_a_change_of_directory(
    tmp_path: Path, kv_store: RealStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    (release := tmp_path / "releases" / "1").mkdir(parents=True)
    (tmp_path / "current").symlink_to(release)
    (release.parent / "app.toml").write_text(CredentialsFile((kv_store.endpoint,)).text)
    monkeypatch.chdir(tmp_path)
    with Clerk(credentials="current/../app.toml") as clerk:
        monkeypatch.chdir(tmp_path.parent)
        clerk.put("key", "value")
        assert clerk.get("key") == "value"
