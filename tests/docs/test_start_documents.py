"""Runs the commands and programs of quickstart.md and tutorial.md in docs/start, and checks install.md.

A block of Python whose first line is ``# NAME.py`` belongs to that file.
"""

import os
import re
import select
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.docs.page_runner import DOCS, run_blocks, shell_blocks, with_free_ports, working_directory
from tests.support.manual_pages import page_text

INSTALL, QUICK_START, TUTORIAL = [page_text(page) for page in ("install", "quickstart", "tutorial")]
SECONDS_MAX = 120


def blocks(page: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)


def write_files(page: str, directory: Path) -> None:
    for block in blocks(page, "python"):
        [name] = re.findall(r"\A# (\w+\.py)", block)
        with open(directory / name, "a") as file:
            file.write(block)


def environment(endpoint: str) -> dict[str, str]:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return {"PATH": path, "TWISTED_KV_CONTROLLERS": endpoint, "PYTHONUNBUFFERED": "1", "LC_ALL": "C.UTF-8"}


@contextmanager
def running(command: str, directory: Path, endpoint: str = "") -> Iterator[subprocess.Popen[bytes]]:
    """Run a command that the reader leaves running in a terminal."""
    variables = environment(endpoint)
    with subprocess.Popen(command.split(), cwd=directory, env=variables, stdout=subprocess.PIPE, bufsize=0) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def node(start: str, directory: Path, options: str = "") -> Iterator[str]:
    """Start a kv-node as the page does, but on a free port. Return its host and port."""
    port = with_free_ports("7000")
    start = start.replace("twistd", "twistd --logfile node.log")
    with running(f"{start} --listen tcp:{port}:interface=127.0.0.1 {options}", directory):
        yield f"127.0.0.1:{port}"


def next_line(process: subprocess.Popen[bytes]) -> str:
    assert process.stdout is not None
    assert select.select([process.stdout], [], [], SECONDS_MAX)[0], f"{process.args!r} prints nothing"
    return process.stdout.readline().decode()


def wait_for_node(endpoint: str) -> str:
    """Return shell commands that select a kv-node and wait until it serves."""
    return f"export TWISTED_KV_CONTROLLERS={endpoint}\ntwisted-kv --timeout {SECONDS_MAX} scan --count\n"


def test_every_extra_for_users_has_a_row() -> None:
    extras = tomllib.loads((DOCS.parent / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for_contributors = {"test", "lint", "docs", "dev", "console", "fuzz", "endurance", "bench"}
    assert sorted(re.findall(r"^\| `(\w+)` \|", INSTALL, re.MULTILINE)) == sorted(extras.keys() - for_contributors)


@pytest.mark.process
def test_the_quick_start_prints_what_the_page_shows(tmp_path: Path) -> None:
    (start, _), *steps = shell_blocks(QUICK_START)
    assert len(steps) >= 4
    with working_directory(tmp_path) as directory, node(start, directory) as address:
        write_files(QUICK_START, directory)
        _, *printed = run_blocks([wait_for_node(f"tcp:{address}"), *[commands for commands, _ in steps]], directory)
    assert printed == [shown for _, shown in steps]


@pytest.mark.process
def test_the_tutorial_prints_what_the_page_shows(tmp_path: Path) -> None:
    (start, _), worker, warehouse, _tests = shell_blocks(TUTORIAL)
    *before_worker, after_worker, with_both = blocks(TUTORIAL, "pycon")
    write_files(TUTORIAL, tmp_path)
    with ExitStack() as terminals:
        endpoint = "tcp:" + terminals.enter_context(node(start, tmp_path))

        def type_at_prompt(*examples: str) -> None:
            wait = f">>> import shop\n>>> shop.clerk.get('any', timeout={SECONDS_MAX})\n''\n"
            (tmp_path / "prompt.txt").write_text(wait + "".join(examples))
            command = [sys.executable, "-m", "doctest", "prompt.txt"]
            subprocess.run(command, cwd=tmp_path, env=environment(endpoint), timeout=2 * SECONDS_MAX, check=True)

        type_at_prompt(*before_worker)
        programs = []
        for command, shown in (worker, warehouse):
            programs.append(terminals.enter_context(running(command, tmp_path, endpoint)))
            assert next_line(programs[-1]) == shown
        type_at_prompt(after_worker, with_both)
        assert "".join(next_line(program) for program in programs) == blocks(TUTORIAL, "text")[-1]


@pytest.mark.process
def test_the_tests_of_the_tutorial_pass(tmp_path: Path) -> None:
    with working_directory(tmp_path) as directory:
        write_files(TUTORIAL, directory)
        [printed] = run_blocks([shell_blocks(TUTORIAL)[-1][0]], directory)
    assert " 2 passed in " in printed


USE_THE_SHOP = """
import shop
from twisted_kv import NotAuthorized

shop.add_stock("lamp", 1)
print(shop.place_order("1", "lamp", 1))
with shop.clerk.queue("shop").next() as job:
    shop.ship(job)
print(shop.get_order("1")["state"])
try:
    shop.clerk.put("other", "")
except NotAuthorized:
    print("refused")
"""


@pytest.mark.process
@pytest.mark.long
def test_the_shop_works_with_the_rights_in_the_page_on_security(tmp_path: Path) -> None:
    [grant] = [block for block in blocks(page_text("security"), "sh") if "--app shop --new-secret" in block]
    files = "--tls-ca certs/ca.pem --tls-cert certs/node-1.pem --tls-key certs/node-1.key"
    as_administrator = (
        "export TWISTED_KV_TLS_CA=certs/ca.pem\n"
        "export TWISTED_KV_TLS_CERT=certs/admin-alice.pem TWISTED_KV_TLS_KEY=certs/admin-alice.key\n"
    )
    as_user = (
        "unset TWISTED_KV_TLS_CERT TWISTED_KV_TLS_KEY\n"
        "export TWISTED_KV_USER=shop TWISTED_KV_SECRET_FILE=shop.password\n"
        "until twisted-kv put shop/open yes; do sleep 0.1; done\n"  # until the group has the new user
    )
    with working_directory(tmp_path) as directory:
        write_files(TUTORIAL, directory)
        (directory / "use.py").write_text(USE_THE_SHOP)
        run_blocks(["twisted-kv certs node/1 admin/alice\n"], directory)
        with node(shell_blocks(TUTORIAL)[0][0], directory, files) as address:
            steps = [as_administrator, wait_for_node(f"tls:{address}"), grant, as_user, "python use.py\n"]
            assert run_blocks(steps, directory)[-1] == "True\nshipped\nrefused\n"
