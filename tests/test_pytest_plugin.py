"""The fixture ``kv_store`` works after the installation, and costs nothing where it is not used."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import redis

from tests.support.certificates import Certificates
from twisted_kv.blocking import Clerk
from twisted_kv.testing import RealStore

ROOT = Path(__file__).resolve().parent.parent

APPLICATION_TESTS = """
import asyncio, os, sys, threading

already_imported = {"twisted", "twisted_kv.testing.real_store"} & {*sys.modules}


def test_nothing_is_imported_before_it_is_needed():
    assert already_imported == set()


async def worker(clerk):
    await clerk.put("a", "1")
    await asyncio.sleep(0)
    return await clerk.get("a")


def test_asyncio(kv_store):
    from twisted_kv.asyncio import Clerk

    async def main():
        async with Clerk(kv_store.endpoint) as clerk:
            return await worker(clerk)

    assert asyncio.run(main()) == "1"


def test_blocking(kv_store):
    from twisted_kv.blocking import Clerk

    with Clerk() as clerk:  # finds the store
        assert clerk.count() == 0
        clerk.put("b", "2")
        assert clerk.get("b") == "2"


def test_nothing_is_left():
    assert "twisted.internet.reactor" not in sys.modules
    assert [thread.name for thread in threading.enumerate()] == ["MainThread"]
    assert "TWISTED_KV_TEST_STORES" not in os.environ
"""


@pytest.mark.slow
def test_the_fixture_needs_no_setup(tmp_path: Path) -> None:
    """The module that pytest finds by the metadata is loaded here by name, since other plugins would import Twisted."""
    plugin = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]["pytest11"]["twisted_kv"]
    (tmp_path / "test_application.py").write_text(APPLICATION_TESTS)
    command = [sys.executable, "-m", "pytest", "-p", plugin, "-p", "no:cacheprovider", "-q", "test_application.py"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT), "PYTEST_ADDOPTS": ""}
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert (ended.returncode, "4 passed" in ended.stdout) == (0, True), ended.stdout + ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize("importer", ["conftest.py", "test_a.py"])
@pytest.mark.parametrize("fixture", ["kv_store", "tmp_path"])
def test_calls_at_import_do_not_reach_the_real_store_if_fixtures_are_used(
    tmp_path: Path, importer: str, fixture: str
) -> None:
    (tmp_path / "shop.py").write_text("from twisted_kv.blocking import Clerk\nclerk = Clerk()\nclerk.put('k', 'v')\n")
    (tmp_path / importer).write_text("import shop\n")
    (tmp_path / "test_b.py").write_text(f"def test_it({fixture}):\n    import shop\n    shop.clerk.put('k', 'w')\n")
    command = [sys.executable, "-m", "pytest", "-p", "twisted_kv.pytest_plugin", "-p", "no:cacheprovider"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT), "PYTEST_ADDOPTS": ""}
    with RealStore(default=False) as real, Clerk(real.endpoint) as clerk:
        environment["TWISTED_KV_CONTROLLERS"] = real.endpoint
        subprocess.run(command, cwd=tmp_path, env=environment, timeout=120, check=True)
        assert clerk.get("k") == ("" if fixture == "kv_store" else "w")


@pytest.mark.slow
def test_a_module_reads_the_address_of_the_real_store_at_its_import(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text(
        "from twisted_kv.blocking import Clerk, Credentials\n"
        "Clerk(), Clerk(credentials=Credentials('authority.pem', None, None, 'app', 'password'))\n"
        "def test_it(kv_store): pass\n"
    )
    (tmp_path / "authority.pem").write_bytes(Certificates(tmp_path / "certificates").ca.read_bytes())
    (tmp_path / "test_b.py").write_text(
        "import os\nREAL = os.environ['TWISTED_KV_CONTROLLERS']\ndef test_it(): assert REAL == 'tls:127.0.0.1:1'\n"
    )
    command = [sys.executable, "-m", "pytest", "-p", "twisted_kv.pytest_plugin", "-p", "no:cacheprovider"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT), "PYTEST_ADDOPTS": ""}
    environment["TWISTED_KV_CONTROLLERS"] = "tls:127.0.0.1:1"
    subprocess.run(command, cwd=tmp_path, env=environment, timeout=120, check=True)


@pytest.mark.slow
class TestWithOptions:
    @pytest.fixture
    def kv_store_options(self) -> dict[str, bool]:
        return {"redis": True}

    def test_the_fixture_opens_the_requested_port(self, kv_store: RealStore) -> None:
        with redis.Redis.from_url(kv_store.redis_url) as client, Clerk() as clerk:
            client.set("colour", "red")
            assert clerk.count() > 0
