"""The Python examples of the last release's manual run with this version. ``manual.md`` contains them unchanged."""

import ast
import asyncio
import os
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import pytest
from twisted.internet.task import Clock

import twisted_kv.asyncio
from tests.support.manual_pages import page_text
from tests.support.real_processes import LIMIT_SECONDS, server_command
from twisted_kv import ControllerClerk
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.certs import Authority
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.testing import RealStore, SimulatedCluster
from twisted_kv.transport.tls import Identity

FOUND = re.findall(
    r"^## (.+?)\n\n```python\n(.*?)^```\n(?:```text\n(.*?)^```)?",
    Path(__file__).with_name("manual.md").read_text(),
    re.DOTALL | re.MULTILINE,
)
EXAMPLES = {name: code for name, code, _ in FOUND}
PRINTED = {
    name: shown.splitlines() or re.findall(r"print\(.*\)  # (.*)$", code, re.MULTILINE) for name, code, shown in FOUND
}
not_yet_used = set(EXAMPLES)


def use(*patterns):
    """Return the names of the examples that match these patterns, and record that a test has them."""
    names = [name for pattern in patterns for name in EXAMPLES if re.fullmatch(pattern, name)]
    assert names, patterns
    not_yet_used.difference_update(names)
    return names


PROGRAMS = use("(README|quickstart|perspective-broker).md 1", "clients.md [1236]", "testing.md 3", "redis.md 3")
LINES = use("clients.md [45]", "keys.md [1-8]", "locks.md [1-46]", "queues.md [134]", r"watches.md \d")
FUNCTIONS = use("errors.md 1", "keys.md 9", "locks.md 5", "queues.md 2")
TUTORIAL, DRAMATIQ, DJANGO, MAPREDUCE = [
    use(rf"{page}.md \d") for page in ("tutorial", "dramatiq", "django", "mapreduce")
]
TESTING = use("testing.md [124]")
[EMBEDDED], [ADMINISTRATION], [WITH_TLS] = use("perspective-broker.md 2"), use("clients.md 7"), use("security.md 1")
OF_OTHER_LIBRARIES = use("redis.md [124]", r"redis-failover.md \d")


def run(folder, *arguments):
    """Run Python, and return the lines that it has printed."""
    options = {"capture_output": True, "text": True, "timeout": LIMIT_SECONDS}
    environment = os.environ | {"PYTEST_ADDOPTS": ""}
    ended = subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, check=False, **options)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout.splitlines()


@contextmanager
def running(folder, command):
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def write_files(folder, names):
    """Write each example to the file that its first line names. It continues the settings and its own earlier parts."""
    for name in names:
        [file] = re.findall(r"\A# ([\w./]+)", EXAMPLES[name])
        with (folder / file).open("a" if "settings" in file or ", continued" in EXAMPLES[name] else "w") as stream:
            stream.write(EXAMPLES[name])


def coroutine(code, **names):
    return eval(compile(code, "example", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {"__name__": __name__, **names})


def test_every_example_has_a_test():
    assert not not_yet_used


@pytest.mark.parametrize("name", OF_OTHER_LIBRARIES)
def test_the_settings_for_redis_libraries_are_unchanged(name):
    """These import nothing of this package. The Redis tests and stages run them from the current manual."""
    assert EXAMPLES[name] in page_text(name.partition(".")[0])


@pytest.mark.slow
@pytest.mark.parametrize("name", LINES)
def test_lines_print_what_they_say(name, capsys):
    with SimulatedCluster(members=1, controllers=1, shards=2) as cluster:
        cluster.run(coroutine(EXAMPLES[name], clerk=cluster.clerk()))
    assert capsys.readouterr().out.splitlines() == PRINTED[name]


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_prints_what_it_says(name, tmp_path):
    with RealStore(redis=True) as store:
        code = EXAMPLES[name].replace("port=7000", f"port={store.endpoint.rpartition(':')[2]}")
        printed = run(tmp_path, "-c", code.replace("redis://127.0.0.1:6379", store.redis_url))
    assert printed == {"quickstart.md 1": [", world", "1"], "redis.md 3": ["1"]}.get(name, PRINTED[name])


@pytest.mark.slow
def test_the_functions_do_what_they_say(kv_store):
    defined, stop, processed = {}, Event(), []
    for name in FUNCTIONS:
        exec(EXAMPLES[name], defined)

    async def serve():
        async with twisted_kv.asyncio.Clerk(timeout=LIMIT_SECONDS) as clerk:
            await defined["append_once"](clerk, "log", "line")
            return await clerk.get("log"), await defined["run_service"](clerk, "me", lambda: clerk.increment("runs"))

    assert asyncio.run(serve()) == ("line", 1)
    with Clerk(timeout=LIMIT_SECONDS) as clerk:
        assert [defined["is_allowed"](clerk, "ann", limit=2, seconds=3600) for _ in range(3)] == [True, True, False]
        clerk.queue("mail").put("job")
        defined["run_worker"](clerk, "mail", lambda value: (processed.append(value), stop.set()), stop)
        assert (processed, clerk.queue("mail").count()) == (["job"], 0)


@pytest.mark.slow
def test_the_administration_calls_are_accepted(kv_store):
    """The servers of the example do not exist, so they get reserved ports that refuse connections."""
    code = EXAMPLES[ADMINISTRATION].replace("from twisted_kv import", "from twisted_kv.asyncio import")
    ports = iter(free_ports(code.count("tcp:")))
    asyncio.run(coroutine(re.sub(r"tcp:[\d.:]+", lambda _: f"tcp:127.0.0.1:{next(ports)}", code)))


@pytest.mark.slow
def test_clients_accept_their_credentials(tmp_path, monkeypatch):
    """They connect only with their first call."""
    monkeypatch.chdir(tmp_path)
    Authority(Path(), "prod", 1).issue(Identity("prod", "admin", "alice"), ())
    names = {"reactor": Clock(), "secret": "secret", "controllers": ["tls:127.0.0.1:1"]}
    exec(EXAMPLES[WITH_TLS].replace("kv1.example.org:7001", "127.0.0.1:1"), names)
    assert isinstance(names["admin"], ControllerClerk)
    for client in (names["clerk"], names["admin"]):
        client.close()


@pytest.mark.process
@pytest.mark.long
def test_the_tutorial_and_the_tests_of_applications(tmp_path, kv_store):
    write_files(tmp_path, TUTORIAL)
    (tmp_path / "test_seats.py").write_text("".join(EXAMPLES[name] for name in TESTING))
    assert "4 passed" in run(tmp_path, "-m", "pytest", "-q")[-1]
    run(tmp_path, "-c", "import shop; shop.add_stock('lamp', 3); shop.place_order('7', 'lamp', 1)")
    for program, line in {"worker.py": "shipped order 7\n", "warehouse.py": "shop/stock/lamp is 2\n"}.items():
        with running(tmp_path, [sys.executable, "-u", program]) as process:
            assert process.stdout.readline() == line


@pytest.mark.process
@pytest.mark.long
def test_the_dramatiq_application(tmp_path):
    write_files(tmp_path, DRAMATIQ)
    assert "1 passed" in run(tmp_path, "-m", "pytest", "-q")[-1]


@pytest.mark.process
@pytest.mark.long
def test_the_django_site(tmp_path):
    pytest.importorskip("django.tasks", reason="it needs Django 6")
    run(tmp_path, "-m", "django", "startproject", "mysite", ".")
    run(tmp_path, "manage.py", "startapp", "shop")
    write_files(tmp_path, DJANGO)
    assert "Found 1 test(s)." in run(tmp_path, "manage.py", "test")


@pytest.mark.process
@pytest.mark.long
def test_the_mapreduce_scripts(tmp_path, kv_store):
    with Clerk(timeout=LIMIT_SECONDS) as clerk:
        clerk.put_many({"text/1": "To be or not", "text/2": "to be"})
    for name in MAPREDUCE:
        (tmp_path / "example.py").write_text(EXAMPLES[name])
        assert run(tmp_path, "example.py") == PRINTED[name]


@pytest.mark.process
@pytest.mark.long
def test_the_embedded_server(tmp_path):
    [port] = free_ports(1)
    (tmp_path / "store.tac").write_text(EXAMPLES[EMBEDDED].replace("7000", str(port)))
    with running(tmp_path, server_command("-y", "store.tac")), Clerk(f"tcp:127.0.0.1:{port}") as clerk:
        assert clerk.increment("runs", timeout=LIMIT_SECONDS) == 1
