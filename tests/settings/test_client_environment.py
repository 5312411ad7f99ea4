"""Clients whose program names no controllers or credentials, and what they write to standard error."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from twisted_kv import BadRequest
from twisted_kv.blocking import Clerk, ControllerClerk
from twisted_kv.settings.client_environment import CredentialsFile
from twisted_kv.testing import RealStore


@pytest.fixture
def store():
    with RealStore(default=False) as store:
        yield store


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
    [("", "twisted-kv: Only 1 of 3"), ("logging.basicConfig()", "WARNING:twisted_kv:Only 1 of 3")],
)
def test_a_guarantee_that_is_given_up_is_reported_once(kv_store: RealStore, setup: str, beginning: str) -> None:
    program = f"""
import logging, twisted_kv.blocking
from twisted_kv.client.routing.cluster_vote import log
{setup}
with twisted_kv.blocking.Clerk() as clerk:
    clerk.futures.update("k", lambda _: log.warn("Only 1 of 3", event="cluster_unconfirmed")).result()
"""
    errors = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stderr
    [line] = errors.splitlines()
    assert line.startswith(beginning)


@pytest.mark.slow
def test_the_credentials_argument_can_be_the_path_of_a_file(
    tmp_path: Path, store: RealStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "app.toml"
    monkeypatch.setenv("TWISTED_KV_CONTROLLERS", store.endpoint)
    with pytest.raises(BadRequest, match=r"app\.toml cannot be read"):
        Clerk(credentials=str(file))
    with RealStore(default=False) as other, Clerk(other.endpoint) as direct:
        direct.put("store", "the file's")
        file.write_text(CredentialsFile((other.endpoint,)).text)
        with Clerk(credentials=str(file)) as clerk, ControllerClerk(credentials=file) as admin:
            assert clerk.get("store") == "the file's", "the file overrides the environment"
            assert other.endpoint in repr(admin.query())
        with Clerk(store.endpoint, credentials=file) as clerk:
            assert clerk.get("store") == "", "the argument overrides the file"


@pytest.mark.slow
def test_a_relative_credentials_path_survives_a_change_of_directory(
    tmp_path: Path, store: RealStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    (release := tmp_path / "releases" / "1").mkdir(parents=True)
    (tmp_path / "current").symlink_to(release)
    (release.parent / "app.toml").write_text(CredentialsFile((store.endpoint,)).text)
    monkeypatch.chdir(tmp_path)
    with Clerk(credentials="current/../app.toml") as clerk:
        monkeypatch.chdir(tmp_path.parent)
        clerk.put("key", "value")
        assert clerk.get("key") == "value"
