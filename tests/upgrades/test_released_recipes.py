"""The examples of each released manual run with the present package; its recipes also while servers or workers fail."""

from __future__ import annotations

import ast
import asyncio
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred

import twisted_kv.asyncio
from tests.upgrades.released_contents import HERE
from tests.upgrades.released_servers import SECONDS
from twisted_kv import Closed
from twisted_kv.common.constants import WATCH_POLL_SECONDS
from twisted_kv.testing import RealStore, SimulatedCluster

EXAMPLES = dict(re.findall(r"^## (.+?)\n\n```python\n(.*?)^```$", (HERE / "recipes.md").read_text(), re.S | re.M))
LINES = [
    name
    for name, text in EXAMPLES.items()
    if re.search(r"^(\w+ = )?(await|async (with|for)) |^for .*\n.*await", text, re.M)
]
"""Those that run inside a coroutine."""
PROGRAMS = [
    name for name, text in EXAMPLES.items() if re.search(r"^(with \w+\(|asyncio.run|react|if __name)", text, re.M)
]
TUTORIAL = [name for name in EXAMPLES if "tutorial" in name]
NOTED = ["1e0e027 errors.md 1", "c818954e errors.md 1", "087eefe5 errors.md 1"]
SERVICES = ["dca04edc recipes.md 1", "c818954e coordination.md 7", "087eefe5 locks.md 5"]


def defined(*names: str) -> dict[str, Any]:
    """Return what these examples define."""
    found: dict[str, Any] = {}
    exec("\n".join(EXAMPLES[name] for name in names), found)
    return found


def with_line_of_news(name: str) -> dict[str, Any]:
    """As ``defined``, after the change that NEWS.md asks for, unless the example has it."""
    (clause,) = re.findall(r"`(except Closed: .*?)`", (HERE.parents[1] / "NEWS.md").read_text())
    found: dict[str, Any] = {"Closed": Closed}
    exec(re.sub(r"^( +)(?=except .*Unavailable)", rf"\1{clause}\n\1", EXAMPLES[name], flags=re.M), found)
    return found


def assert_prints_what_it_says(example: str, output: str) -> None:
    promised = re.findall(r"print\(.*\)  # (?!the present one)(.*)$", example, re.M)
    lines = iter(output.splitlines())
    assert all(line in lines for line in promised), output


@pytest.fixture
def cluster() -> Iterator[SimulatedCluster]:
    with SimulatedCluster(members=1, controllers=1, shards=2) as cluster:
        yield cluster


def cut_off(cluster: SimulatedCluster, name: str, seconds: float) -> None:
    cluster.partition([name], [*cluster.servers])
    cluster.pass_time(seconds)


def stop(running: Deferred[Any]) -> None:
    running.addErrback(lambda failure: failure.trap(CancelledError)).cancel()


# ── examples ───────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.slow
@pytest.mark.parametrize("name", LINES)
def test_lines_print_what_they_say(name: str, cluster: SimulatedCluster, capsys: pytest.CaptureFixture[str]) -> None:
    text = EXAMPLES[name].replace("Clerk(controllers, reactor)", "clerk")
    code = compile(text, name, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    cluster.run(eval(code, {"clerk": cluster.clerk()}))
    assert_prints_what_it_says(text, capsys.readouterr().out)


@pytest.mark.process
@pytest.mark.long
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_prints_what_it_says(name: str, kv_store: RealStore) -> None:
    text = EXAMPLES[name].replace("port=7000", f"port={kv_store.endpoint.rpartition(':')[2]}")
    ended = subprocess.run([sys.executable, "-c", text], capture_output=True, text=True, timeout=SECONDS)
    assert (ended.returncode, ended.stderr) == (0, "")
    assert_prints_what_it_says(text, ended.stdout)


@pytest.mark.process
@pytest.mark.long
def test_the_tutorial(tmp_path: Path, kv_store: RealStore) -> None:
    for name in TUTORIAL:
        with (tmp_path / re.findall(r"\w+\.py", EXAMPLES[name])[0]).open("a") as file:
            file.write(EXAMPLES[name])
    (tmp_path / "test_seats.py").write_text(EXAMPLES["087eefe5 testing.md 1"] + EXAMPLES["c818954e testing.md 2"])

    def run(*words: str) -> None:
        subprocess.run([sys.executable, *words], cwd=tmp_path, check=True, timeout=SECONDS)

    run("-m", "pytest", "-q")
    run("-c", "import shop; shop.add_stock('lamp', 3); shop.place_order('7', 'lamp', 1)")
    for program, line in {"worker.py": "shipped order 7\n", "warehouse.py": "shop/stock/lamp is 2\n"}.items():
        with subprocess.Popen(
            [sys.executable, "-u", program], cwd=tmp_path, stdout=subprocess.PIPE, text=True
        ) as child:
            try:
                assert child.stdout is not None and child.stdout.readline() == line
            finally:
                child.kill()


@pytest.mark.long
@pytest.mark.parametrize(
    "name", ["1e0e027 consensus.md 1", "c818954e testing.md 4", "087eefe5 testing.md 4", "087eefe5 testing.md 5"]
)
def test_an_example_that_checks_itself(name: str) -> None:
    for each, value in defined("087eefe5 testing.md 1", name).items():
        if each.startswith("test_"):
            value()


# ── recipes ────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.slow
@pytest.mark.parametrize("name", NOTED)
def test_a_line_is_noted_once_whenever_the_connection_is_lost(name: str, cluster: SimulatedCluster) -> None:
    recipe, clerk = defined(name), cluster.clerk("writer")
    recipe["sleep"] = cluster.sleep
    for number in range(4):
        cluster.run(clerk.get("log"))
        noting = cluster.start(recipe["noted"](clerk, "log", f"{number};"))
        cluster.pass_time(number / 1000)
        cut_off(cluster, "writer", 1.2 * clerk.timeout)
        cluster.heal()
        cluster.run(noting)
    assert cluster.run(clerk.get("log")) == "0;1;2;3;"


@pytest.mark.slow
@pytest.mark.parametrize("name", [*NOTED, "dca04edc recipes.md 2", *SERVICES[1:]])
def test_with_the_line_of_the_news_a_loop_ends_when_its_clerk_is_closed(name: str, cluster: SimulatedCluster) -> None:
    recipe, clerk = with_line_of_news(name), cluster.clerk("closed")
    recipe["sleep"] = cluster.sleep
    cut_off(cluster, "closed", 0)
    if "noted" in recipe:
        running = cluster.start(recipe["noted"](clerk, "log", "line;"))
    elif "run_jobs" in recipe:
        running = cluster.start(recipe["run_jobs"](clerk, "worker", None))
    else:
        running = cluster.start(recipe["run_on_reactor"](clerk, "name", None, cluster.clock))
    ended = running.addErrback(lambda failure: failure.type)
    cluster.pass_time(1.5 * clerk.timeout)
    cluster.run(clerk.close())
    assert cluster.run(ended) is Closed


@pytest.mark.slow
@pytest.mark.parametrize("name", SERVICES)
def test_one_instance_is_active_after_a_partition_and_a_stop(name: str, cluster: SimulatedCluster) -> None:
    recipe, active = defined(name), list[str]()

    def start(instance: str) -> Deferred[Any]:
        async def work() -> None:
            active.append(instance)
            try:
                await cluster.sleep(1e6)
            finally:
                active.remove(instance)

        arguments = cluster.clerk(instance), instance, work, cluster.clock
        begun = recipe["Standby"](*arguments).run() if "Standby" in recipe else recipe["run_on_reactor"](*arguments)
        running = cluster.start(begun)
        cluster.pass_time(1)
        return running

    first, second = start("first"), start("second")
    assert active == ["first"]
    cut_off(cluster, "first", 5)
    assert "first" not in active
    cluster.pass_time(10)
    assert active == ["second"]
    cluster.heal()
    stop(second)
    cluster.pass_time(5)
    assert active == ["first"]
    stop(first)
    assert active == []


@pytest.mark.process
@pytest.mark.parametrize("name", ["c818954e coordination.md 6", "087eefe5 locks.md 4"])
def test_a_service_for_asyncio_stands_again_after_it_has_lost_its_term(name: str, kv_store: RealStore) -> None:
    async def main() -> None:
        async with twisted_kv.asyncio.Clerk() as clerk:
            terms: list[str] = []

            async def work() -> str:
                terms.extend([key async for key in clerk.keys("election/")])
                if len(terms) == 1:
                    await clerk.delete(terms[0])
                    await asyncio.Future()
                return "done"

            assert await asyncio.wait_for(defined(name)["run_service"](clerk, "me", work), SECONDS) == "done"
            assert len({*terms}) > 1

    asyncio.run(main())


@pytest.mark.slow
def test_a_claimed_job_is_done_by_another_worker_after_a_partition(cluster: SimulatedCluster) -> None:
    recipe, begun = defined("dca04edc recipes.md 2"), list[str]()

    def start(worker: str, seconds: float) -> Deferred[Any]:
        async def do(description: str) -> None:
            begun.append(f"{worker} {description}")
            await cluster.sleep(seconds)

        running = cluster.start(recipe["run_jobs"](cluster.clerk(worker), worker, do))
        cluster.pass_time(1)
        return running

    cluster.run(recipe["add_job"](cluster.clerk(), "7", "resize"))
    workers = [start("first", 1e6), start("second", 1)]
    assert begun == ["first resize"]
    cut_off(cluster, "first", 15)
    assert begun == ["first resize", "second resize"] and cluster.run(cluster.clerk().count("{jobs}/")) == 0
    for worker in workers:
        stop(worker)


@pytest.mark.long
@pytest.mark.parametrize("failure", ["error", "timeout inside", "timeout around", "death"])
def test_a_job_that_always_fails_is_set_aside(
    cluster: SimulatedCluster, caplog: pytest.LogCaptureFixture, failure: str
) -> None:
    work_on, clerk = defined("c818954e coordination.md 10")["work_on"], cluster.clerk()
    caplog.set_level("CRITICAL")
    attempts: list[Deferred[None]] = []

    async def do(value: str) -> None:
        attempts.append(hanging := Deferred[None]())
        if failure == "error":
            raise ValueError(value)
        await (hanging.addTimeout(1, cluster.clock) if failure == "timeout inside" else hanging)

    async def work(worker: Any) -> None:
        """Twisted's CancelledError is an Exception, which the recipe logs; only its Clerk's end stops it."""
        with suppress(Closed):
            await work_on(worker, "mail", do)

    cluster.run(clerk.queue("mail").put("poison"))
    for number in range(6):
        worker = cluster.clerk(f"worker {number}")
        running = cluster.start(work(worker))
        cluster.pass_time(15)
        if failure == "death":
            cut_off(cluster, worker.name, 0)
        while failure == "timeout around" and attempts and not attempts[-1].called:
            attempts[-1].cancel()
            cluster.pass_time(1)
        cluster.run(worker.close())
        stop(running)
    counts = [cluster.run(clerk.queue(queue).count()) for queue in ("mail", "mail-failed")]
    assert (len(attempts), counts) == (5, [0, 1])


def test_requests_are_limited_in_each_period(cluster: SimulatedCluster) -> None:
    is_allowed, clerk = defined("dca04edc recipes.md 3")["is_allowed"], cluster.clerk()
    waiting = SimpleNamespace(transact=lambda **parts: cluster.run(clerk.transact(**parts)))
    for _ in range(2):
        assert [is_allowed(waiting, "ann", limit=2, seconds=5) for _ in range(3)] == [True, True, False]
        cluster.pass_time(7)


@pytest.mark.slow
def test_settings_follow_the_store_after_a_partition(cluster: SimulatedCluster) -> None:
    clerk, settings = cluster.clerk(), dict[str, str]()
    cluster.run(clerk.put_many({"config/a": "1", "config/b": "2"}))
    following = cluster.start(defined("dca04edc recipes.md 4")["follow"](cluster.clerk("reader"), settings))
    cluster.pass_time(1)
    cut_off(cluster, "reader", 30)
    cluster.run(clerk.delete("config/a"))
    assert settings == {"config/a": "1", "config/b": "2"}
    cluster.heal()
    cluster.pass_time(2 * WATCH_POLL_SECONDS)  # its last request was lost
    assert settings == {"config/b": "2"}
    stop(following)


def test_a_resource_refuses_a_holder_that_has_lost_its_lock(cluster: SimulatedCluster) -> None:
    recipe = defined("dca04edc recipes.md 5", "dca04edc recipes.md 6")
    resource, lock = recipe["Resource"](), cluster.clerk("first").lock("report")
    cluster.run(lock.acquire())
    cut_off(cluster, "first", 0)
    cluster.run(recipe["save"](cluster.clerk(), resource, "new"))
    with pytest.raises(PermissionError):
        resource.write(lock.token, "old")
    assert lock.is_lost and resource.data == "new"


def test_every_example_is_run() -> None:
    named = set(re.findall(r'"(\w{7,8} \w+\.md \d+)"', Path(__file__).read_text()))
    assert EXAMPLES.keys() - {*LINES, *PROGRAMS, *TUTORIAL} - named == set()
