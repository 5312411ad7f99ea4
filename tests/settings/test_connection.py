"""Which store a client or command reaches, given its arguments, its environment and the running test stores."""

import asyncio
import json
import multiprocessing
import os
import subprocess
import sys
from unittest import mock

import pytest

import twisted_kv.asyncio
from tests.support.certificates import Certificates
from tests.support.programs import ROOT
from twisted_kv import BadRequest, Credentials, Unavailable
from twisted_kv.blocking import Clerk, ControllerClerk
from twisted_kv.cli.options import ConnectionOptions
from twisted_kv.errors import CommandRefused
from twisted_kv.settings.client_environment import CredentialsFile
from twisted_kv.settings.connection import client_settings
from twisted_kv.testing import RealStore

HOST = {"id": "a", "secret_hash": "", "address": {"host": "host", "port": 7000, "scheme": "tls"}}
LOGIN = "TLS_CA=ca.pem USER=web SECRET_FILE=secret"


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("shop", "blog"):
        (tmp_path / f"{name}.toml").write_text(CredentialsFile((f"tls:{name}:1",), name, "word", authority="CA").text)
    (tmp_path / "secret").write_bytes(b"\xef\xbb\xbfword\r\n")
    (tmp_path / "kv").mkdir()
    (tmp_path / "kv" / "host.json").write_text(json.dumps({"assignment": {"row": HOST}}))


def of_client(controllers, file):
    return client_settings(controllers, file).find_store()


def of_command(controllers, file):
    typed = {"controllers": controllers and (controllers,), "credentials_file": file}
    return ConnectionOptions.from_environment().with_options(typed).find_store()


def set_variables(monkeypatch, variables):
    for name, _, value in (each.partition("=") for each in variables.split()):
        monkeypatch.setenv(f"TWISTED_KV_{name}", value)


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize("find", [of_client, of_command])
@pytest.mark.parametrize(
    ("variables", "controllers", "file", "expected"),
    [
        ("", None, None, ("tcp:127.0.0.1:7000", None)),
        ("CONTROLLERS=tcp:a:1 CREDENTIALS=", None, None, ("tcp:a:1", None)),
        ("CREDENTIALS=shop.toml", None, None, ("tls:shop:1", "shop")),
        ("CREDENTIALS=shop.toml CONTROLLERS=tls:shop:1", None, None, ("tls:shop:1", "shop")),
        ("DATA=kv", None, None, ("tls:host:7000", "kv/tls/admin.pem")),
        (LOGIN, None, None, ("tls:127.0.0.1:7000", "web")),
        (LOGIN, "tls:a:1", None, ("tls:a:1", "web")),
        (LOGIN, "tcp:a:1", None, ("tcp:a:1", None)),
        ("CREDENTIALS=shop.toml CONTROLLERS=tcp:b:1", "tls:a:1", None, ("tls:a:1", "shop")),
        (f"{LOGIN} CONTROLLERS=tcp:a:1 DATA=kv CREDENTIALS=shop.toml", None, "blog.toml", ("tls:blog:1", "blog")),
        ("", "tls:a:1", "blog.toml", ("tls:a:1", "blog")),
    ],
)
def test_clients_and_commands_follow_one_order(monkeypatch, find, variables, controllers, file, expected):
    set_variables(monkeypatch, variables)
    endpoints, credentials = find(controllers, file)
    assert (endpoints[0], credentials and (credentials.user or str(credentials.certificate))) == expected


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ("CREDENTIALS=shop.toml CONTROLLERS=tcp:a:1", "TWISTED_KV_CONTROLLERS and TWISTED_KV_CREDENTIALS exclude"),
        ("CREDENTIALS=shop.toml CONTROLLERS=tls:a:1", "TWISTED_KV_CONTROLLERS and TWISTED_KV_CREDENTIALS exclude"),
        ("DATA=kv CONTROLLERS=tcp:a:1", "TWISTED_KV_CONTROLLERS and TWISTED_KV_DATA exclude"),
        ("DATA=kv CREDENTIALS=shop.toml", "TWISTED_KV_DATA and TWISTED_KV_CREDENTIALS exclude"),
        (f"CREDENTIALS=shop.toml {LOGIN}", "TWISTED_KV_CREDENTIALS and TWISTED_KV_TLS_CA exclude"),
        (f"{LOGIN} TLS_CERT=web.pem", "TWISTED_KV_USER and TWISTED_KV_TLS_CERT exclude"),
        ("TLS_CERT=web.pem", "need TWISTED_KV_TLS_CA"),
        ("TLS_CA=ca.pem USER=web", "needs both TWISTED_KV_USER and TWISTED_KV_SECRET_FILE"),
        (f"{LOGIN} SECRET_FILE=missing", "missing: No such file"),
        ("DATA=missing", "missing is not the directory of a host"),
    ],
)
def test_conflicting_or_wrong_variables_are_named(monkeypatch, variables, cause):
    set_variables(monkeypatch, variables)
    with pytest.raises(BadRequest, match=cause):
        Clerk()
    with pytest.raises(CommandRefused, match=cause):
        assert ConnectionOptions.from_environment().endpoints


def test_credentials_in_the_environment_do_not_fall_back_to_a_plain_address_there(monkeypatch, tmp_path):
    set_variables(monkeypatch, f"TLS_CA={Certificates(tmp_path).ca} CONTROLLERS=tcp:a:1")
    with pytest.raises(BadRequest, match="credentials need TLS"):
        Clerk()


@pytest.fixture(scope="module")
def real():
    """A store that stands for the application's real one."""
    with RealStore(default=False) as store, Clerk(store.endpoint) as clerk:
        clerk.put("store", "real")
        yield store.endpoint
        assert dict(clerk.items()) == {"store": "real"}


@pytest.fixture
def address(real):
    """The real store under an address that is not known to be a test store's."""
    return real.replace("127.0.0.1", "localhost")


@pytest.mark.slow
def test_every_client_follows_the_test_store_and_returns_afterward(address, tmp_path, monkeypatch):
    (file := tmp_path / "shop.toml").write_text(CredentialsFile((address,)).text)
    monkeypatch.setenv("TWISTED_KV_CONTROLLERS", address)
    makers = [Clerk, lambda: Clerk(address), lambda: Clerk(credentials=file)]
    connected, admin = [make() for make in makers], ControllerClerk(address)
    assert [clerk.get("store") for clerk in connected] == ["real"] * 3 and admin.query()
    with RealStore() as store, mock.patch.dict(os.environ, clear=True):
        later = [make() for make in makers] + [Clerk(credentials="missing.toml")]
        assert [clerk.increment("writes") for clerk in connected + later] == [1, 2, 3, 4, 5, 6, 7]
        assert store.endpoint in repr(admin.query())
        with Clerk(address, test_store=False) as clerk:
            assert clerk.get("store") == "real"
    assert [clerk.get("store") for clerk in connected] == ["real"] * 3
    for client in (*connected, *later, admin):
        client.close()


@pytest.mark.slow
def test_a_client_with_tls_follows_the_test_store(tmp_path):
    credentials = Credentials(Certificates(tmp_path).ca, user="shop", secret="word")
    with Clerk("tls:127.0.0.1:1", credentials=credentials) as clerk:
        with pytest.raises(Unavailable):
            clerk.get("key", timeout=0.01)
        with RealStore():
            assert clerk.increment("key") == 1


@pytest.mark.slow
def test_an_asyncio_client_follows_at_once(address):
    async def main():
        async with twisted_kv.asyncio.Clerk(address) as clerk:
            assert await clerk.get("store") == "real"
            with RealStore():
                assert await clerk.increment("store") == 1

    asyncio.run(main())


@pytest.mark.slow
def test_a_client_can_name_any_of_several_test_stores():
    with RealStore() as first, Clerk() as default:
        with RealStore() as second, Clerk(first.endpoint) as clerk:
            pinned = Clerk(second.endpoint)
            assert (default.increment("n"), clerk.increment("n"), pinned.increment("n")) == (1, 2, 1)
        with pinned, pytest.raises(Unavailable):
            pinned.get("n", timeout=0.05)


def increment_in_child(address):
    with Clerk(address) as clerk:
        clerk.increment("children")


@pytest.mark.process
def test_children_use_the_test_store(address):
    context = multiprocessing.get_context("forkserver")
    for _ in range(2):  # the fork server has the environment of the first store
        with RealStore(), Clerk() as clerk:
            command = [sys.executable, "-m", "twisted_kv.cli", "-c", address, "incr", "children"]
            subprocess.run(command, check=True, timeout=120)
            (child := context.Process(target=increment_in_child, args=(address,))).start()
            child.join()
            assert clerk.get("children") == "2"


def run_tests(folder, files, address, *command):
    for name, text in files.items():
        (folder / name).write_text(text)
    variables = {"STORE": address, "PYTHONPATH": str(ROOT), "PYTEST_ADDOPTS": "", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    ended = subprocess.run(
        [sys.executable, "-m", *command], cwd=folder, env=os.environ | variables, capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout + ended.stderr


SHOP = "import os\nfrom twisted_kv.blocking import Clerk\nclerk = Clerk(os.environ['STORE'])\n"
FIXTURES = """
import pytest
from shop import clerk

def test_without_a_store():
    assert clerk.get("store") == "real"

@pytest.fixture(scope="module")
def row():
    clerk.put("row", "temporary")
    yield
    clerk.delete("row")

def test_with_a_fixture_for_the_real_store(row):
    assert clerk.count() == 2

class TestWithAStore:
    @pytest.fixture(autouse=True, scope="class")
    def clear(self):
        clerk.delete_prefix("", everything=True)
        yield
        clerk.delete_prefix("", everything=True)

    def test_earlier_without_a_store(self):
        assert clerk.get("store") == "real"

    def test_it(self, kv_store):
        assert clerk.increment("store") == 1

    def test_later_without_a_store(self):
        assert clerk.get("store") == "real"

def test_last(kv_store):
    assert clerk.count() == 0
"""


@pytest.mark.process
def test_fixtures_that_run_before_and_after_kv_store_do_not_reach_the_real_store(address, tmp_path):
    files = {"shop.py": SHOP, "test_shop.py": FIXTURES}
    assert "6 passed" in run_tests(tmp_path, files, address, "pytest", "-p", "twisted_kv.pytest_plugin")
    with Clerk(address) as clerk:
        assert clerk.get("store") == "real" and clerk.count() == 1


SETTINGS = """
import os
from shop import clerk
clerk.get("store")  # connects before the tests begin
SECRET_KEY = "for tests"
TWISTED_KV = {"CONTROLLERS": os.environ["STORE"]}
CACHES = {"default": {"BACKEND": "twisted_kv.django.Cache"}}
"""
OWN_RUNNER = """
import django, os
from django.test.runner import DiscoverRunner
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
django.setup()
raise SystemExit(DiscoverRunner().run_tests([]))
"""
DJANGO_TESTS = """
from django.core.cache import cache
from django.test import SimpleTestCase
from shop import clerk

class Tests(SimpleTestCase):
    def test_it(self):
        self.assertEqual(clerk.get("store"), "")
        cache.set("key", "value")
        self.assertTrue(clerk.count("django/"))

class MoreTests(Tests):
    pass
"""


@pytest.mark.process
@pytest.mark.parametrize(
    ("apps", "command"),
    [
        ([], "django test --settings settings"),
        (["twisted_kv.django"], "django test --settings settings --parallel 2"),
        (["twisted_kv.django"], "own_runner"),
    ],
)
def test_djangos_default_runner_gets_a_test_store(address, tmp_path, apps, command):
    settings = f"{SETTINGS}INSTALLED_APPS = {apps}"
    files = {"shop.py": SHOP, "settings.py": settings, "test_shop.py": DJANGO_TESTS, "own_runner.py": OWN_RUNNER}
    output = run_tests(tmp_path, files, address, *command.split())
    assert "Ran 2 tests" in output and "Traceback" not in output
    with Clerk(address) as clerk:
        assert clerk.count() == 1


PHASES = """
import django, os, sys, types
from django.conf import settings
from django.test.utils import setup_test_environment, teardown_test_environment
from twisted_kv.blocking import Clerk

def is_real():
    with Clerk(os.environ["STORE"]) as clerk:
        return clerk.get("store") == "real"

settings.configure()
django.setup()
sys.argv = ["queue_manage.py", "test"]
seen = [is_real()]
for step in setup_test_environment, teardown_test_environment:
    step()
    seen.append(is_real())
sys.modules["pytest_django.plugin"] = types.ModuleType("plugin")  # which loads the site before the environment
print([*seen, is_real()])
"""


@pytest.mark.process
def test_a_django_process_has_a_test_store_only_while_it_runs_tests(address, tmp_path):
    assert "[True, False, True, False]" in run_tests(tmp_path, {"phases.py": PHASES}, address, "phases")
