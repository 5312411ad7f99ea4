"""Whole jobs that fail, and jobs on clusters of processes: with moving shards, killed workers, and users."""

import itertools
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from distributed import get_worker

from tests.mapreduce.dask_processes import SECONDS, Call, DaskProcesses, observed
from tests.mapreduce.sequential_jobs import counted, indexed, python_texts
from tests.support.process_harness import ProcessHarness, process_test
from tests.support.real_processes import wait_until
from tests.support.tls_harness import TlsHarness
from twisted_kv import BadRequest, NotAuthorized, Unavailable, blocking
from twisted_kv.mapreduce import JobFailed, run
from twisted_kv.mapreduce.examples import inverted_index, word_count
from twisted_kv.mapreduce.output import Output
from twisted_kv.mapreduce.workers import CHECK_SECONDS, START_ATTEMPTS

BEFORE = {"text/a": "one two", "text/b": "two", "out/old": "1"}
FAILING_START = """
import os, pathlib, uuid
if (starts := pathlib.Path({starts!r})).exists():
    (starts / uuid.uuid4().hex).touch()
    if len(os.listdir(starts)) <= {failures}:
        raise OSError("cannot start")
"""
"""A worker's preload script. Once the directory ``starts`` exists, it records each start there."""


@pytest.fixture
def run_job(run_job):
    """No job has written the old key in BEFORE."""
    return partial(run_job, replace=True)


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ({"source": "txet/"}, "no key .* begins with 'txet/'"),
        ({"into": "text/count/"}, "overlap"),
        ({"replace": False}, "'out/' has 1 key that no job is known to have written, such as 'out/old'"),
        ({"workers": 0}, "from 1 on"),
        ({"workers": 1, "scheduler": "tcp://127.0.0.1:1"}, "not both"),
    ],
)
def test_invalid_arguments(clerk, run_job, arguments, cause):
    clerk.put_many(BEFORE)
    with pytest.raises(BadRequest, match=cause):
        run_job(word_count.map, word_count.reduce, **arguments)
    assert dict(clerk.items()) == BEFORE


@pytest.mark.process
@pytest.mark.parametrize("step", ["map", "reduce"])
def test_a_function_that_fails_changes_nothing(clerk, run_job, two_workers, step):
    def failing(key, value):
        return [(key, 1 // (key not in ("text/b", "two")))]

    clerk.put_many(BEFORE)
    functions = (failing, word_count.reduce) if step == "map" else (word_count.map, failing)
    line = failing.__code__.co_firstlineno + 1
    with pytest.raises(JobFailed, match=f"line {line}: {step} failed for the key '(text/b|two)': Zero") as caught:
        run_job(*functions, scheduler=two_workers.address)
    assert dict(clerk.items()) == BEFORE
    printed = "".join(traceback.format_exception(caught.value))
    assert printed.count('  File "') == 2, "the call and the raise"


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("functions", [(lambda *_: [], word_count.reduce), (word_count.map, lambda *_: None)])
def test_a_job_without_results_deletes_nothing_unless_that_is_allowed(clerk, run_job, two_workers, functions):
    clerk.put_many(BEFORE)
    with pytest.raises(JobFailed, match="the job has no results"):
        run_job(*functions, scheduler=two_workers.address)
    assert dict(clerk.items()) == BEFORE
    assert run_job(*functions, scheduler=two_workers.address, allow_empty=True).written == 0
    assert clerk.count("out/") == 0


@pytest.mark.long
@pytest.mark.process
def test_a_second_job_is_refused_while_one_runs(clerk, run_job, two_workers):
    def start_another(_: Call) -> None:
        with pytest.raises(Unavailable, match="another job"):
            run_job(word_count.map, word_count.reduce)

    clerk.put_many(BEFORE)
    with observed(word_count.map, start_another, ending="b") as map:
        assert run_job(map, word_count.reduce, scheduler=two_workers.address) == (2, 1)


@pytest.mark.long
@pytest.mark.process
def test_a_function_that_always_kills_its_worker(clerk, run_job):
    clerk.put_many(BEFORE)
    with pytest.raises(JobFailed, match="4 workers died during the same task"):
        run_job(lambda *_: os._exit(1), word_count.reduce, workers=1)
    assert dict(clerk.items()) == BEFORE


def close_worker():
    """Make the worker of the calling task close itself, as after an error in its heartbeat."""
    worker = get_worker()
    worker.loop.add_callback(worker.close, executor_wait=False)
    threading.Event().wait(SECONDS)


@pytest.fixture
def losing_a_worker(monkeypatch, tmp_path):
    """Make a map function that closes its worker once. The next ``failures`` workers fail to start."""

    def make_map(failures, part="WORKER"):
        starts, preload = tmp_path / "starts", tmp_path / "preload.py"
        preload.write_text(FAILING_START.format(starts=str(starts), failures=failures))
        monkeypatch.setenv(f"DASK_DISTRIBUTED__{part}__PRELOAD", repr([str(preload)]))
        monkeypatch.setenv("DASK_DISTRIBUTED__DEPLOY__LOST_WORKER_TIMEOUT", "1s")

        def map(key, text):
            with suppress(FileExistsError):
                starts.mkdir()
                close_worker()
            return word_count.map(key, text)

        return map, starts

    return make_map


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("failures", [0, 2])
def test_a_local_worker_that_closes_itself_is_replaced(clerk, run_job, losing_a_worker, failures):
    clerk.put_many(BEFORE)
    map, starts = losing_a_worker(failures)
    run_job(map, word_count.reduce, workers=1)
    assert len(os.listdir(starts)) > failures and dict(clerk.items("out/")) == {"out/one": "1", "out/two": "2"}


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("part", ["WORKER", "NANNY"])
def test_a_job_fails_if_no_replacement_worker_starts(clerk, run_job, losing_a_worker, capfd, part):
    clerk.put_many(BEFORE)
    map, starts = losing_a_worker(failures=1000, part=part)
    with pytest.raises(JobFailed):
        run_job(map, word_count.reduce, workers=1)
    assert "the lost workers could not be replaced: OSError: cannot start" in capfd.readouterr().err
    assert len(os.listdir(starts)) - START_ATTEMPTS in (0, 1)  # Dask itself may restart a worker that closed very early
    assert dict(clerk.items()) == BEFORE


@pytest.mark.long
@pytest.mark.process
def test_a_job_continues_on_the_other_worker_and_can_replace_it_later(clerk, run_job, losing_a_worker, tmp_path):
    clerk.put_many(BEFORE)
    map, starts = losing_a_worker(failures=START_ATTEMPTS)

    def reduce(word, counts):
        wait_until(lambda: len(os.listdir(starts)) >= START_ATTEMPTS, "all attempts have failed")
        with suppress(FileExistsError):
            (tmp_path / "closed again").mkdir()
            time.sleep(3 * CHECK_SECONDS)
            close_worker()
        return word_count.reduce(word, counts)

    run_job(map, reduce, workers=2)
    assert len(os.listdir(starts)) > START_ATTEMPTS and dict(clerk.items("out/")) == {"out/one": "1", "out/two": "2"}


@pytest.mark.long
@pytest.mark.process
def test_workers_that_keep_all_intermediate_results_on_disk(clerk, run_job, monkeypatch):
    monkeypatch.setenv("DASK_DISTRIBUTED__WORKER__MEMORY__TARGET", "0.000000001")
    texts = python_texts(3)
    clerk.put_many(texts)

    def map(key, text):
        assert get_worker().data.disk
        return word_count.map(key, text)

    run_job(map, word_count.reduce, workers=1)
    assert dict(clerk.items("out/")) == counted(texts)


@pytest.mark.long
@pytest.mark.process
def test_the_scheduler_dies(clerk, run_job, tmp_path):
    clerk.put_many(BEFORE)
    with (
        DaskProcesses(tmp_path, 1) as dask,
        observed(word_count.map, lambda _: dask.scheduler.kill()) as map,
        pytest.raises(JobFailed, match="Dask failed"),
    ):
        run_job(map, word_count.reduce, scheduler=dask.address)
    assert dict(clerk.items()) == BEFORE


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize(("job", "sequential"), [(word_count, counted), (inverted_index, indexed)], ids=["wc", "index"])
@process_test
async def test_results_are_exact_while_workers_die_and_shards_move(tmp_path, monkeypatch, job, sequential):
    """All shards change their group during the maps, and half of them return during the writes."""
    texts = python_texts()

    def work(controllers, groups):
        with (
            blocking.Clerk(controllers, timeout=SECONDS) as clerk,
            blocking.ControllerClerk(controllers, timeout=SECONDS) as admin,
        ):
            clerk.put_many(texts | {"out/no word": "old"})
            maps, reduces, batches = itertools.count(), itertools.count(), itertools.count()

            def on_map(call: Call) -> None:
                number = next(maps)
                if number == 0:
                    admin.join({101: groups[101]})
                    admin.leave([100])
                if number in (30, 90):
                    os.kill(call.pid, signal.SIGKILL)

            def on_reduce(call: Call) -> None:
                if next(reduces) == 20:
                    os.kill(call.pid, signal.SIGKILL)

            def send(output, batch, original=Output._send):
                if next(batches) == 20:
                    admin.join({100: groups[100]})
                return original(output, batch)

            monkeypatch.setattr(Output, "_send", send)
            with observed(job.map, on_map) as map, observed(job.reduce, on_reduce, ending="ing") as reduce:
                run(controllers, map, reduce, source="text/", into="out/", workers=2, timeout=SECONDS, replace=True)
            assert dict(clerk.items("out/")) == sequential(texts)
            assert next(maps) > len(texts) and next(reduces) > 20 and admin.query().num == 4

    async with ProcessHarness(tmp_path, members=1, gids=(100, 101)) as harness:
        await harness.join(100)
        groups = {gid: harness.cluster.endpoints(gid) for gid in (100, 101)}
        await harness.in_thread(work, harness.cluster.controller_endpoints, groups)


@pytest.mark.long
@pytest.mark.process
@process_test
async def test_a_user_needs_rights_for_the_source_the_results_and_the_lock(tmp_path):
    harness = TlsHarness(tmp_path)
    try:
        await harness.start()
        async with harness.administrator() as admin:
            writes = ["bob/", "drop/", "mapreduce/bob/out/"]
            await harness.configure_bob(admin, reads=["bob/", "shared/", "mapreduce/bob/out/"], writes=writes)
        async with harness.clerk_with(harness.bob) as clerk:
            await harness.wait_until(harness.is_authorized, clerk.get, "mapreduce/bob/out/")
            await clerk.put("bob/text/1", "a b a", timeout=SECONDS)
            job = partial(run, harness.cluster.controller_endpoints, word_count.map, word_count.reduce, workers=1)
            job = partial(job, source="bob/text/", into="bob/out/", credentials=harness.bob, timeout=SECONDS)
            for into, lacking in (("drop/", "drop/"), ("shared/", "shared/"), ("bob/x/", "mapreduce/bob/x/")):
                with pytest.raises(NotAuthorized, match=f"rights to read and write '{lacking}'"):
                    await harness.in_thread(partial(job, into=into))
            with pytest.raises(NotAuthorized, match="may not read any key that starts with 'secret/'"):
                await harness.in_thread(partial(job, source="secret/"))
            await harness.in_thread(job)
            found = [item async for item in clerk.items("bob/out/", timeout=SECONDS)]
            assert found == [("bob/out/a", "2"), ("bob/out/b", "1")]
    finally:
        await harness.close()


@pytest.mark.long
@pytest.mark.process
def test_the_script_of_the_manual(clerk, tmp_path):
    """Its functions are those of ``__main__``, and it has no ``if __name__``."""
    page = (Path(__file__).parents[2] / "docs" / "programming" / "mapreduce.md").read_text()
    blocks = [block.partition("```")[0] for block in page.split("```python\n")[1:]]
    clerk.put_many({"text/1": "To be or not", "text/2": "to be"})
    for number, block in enumerate(blocks):
        script = tmp_path / f"example{number}.py"
        script.write_text(block)
        ended = subprocess.run([sys.executable, script], capture_output=True, text=True, timeout=SECONDS, check=False)
        printed = [line.partition("  # ")[2] for line in block.splitlines() if "print(" in line]
        assert (ended.returncode, ended.stderr, ended.stdout.splitlines()) == (0, "", printed)
    assert dict(clerk.items("count/")) == {"count/to": "2", "count/be": "2", "count/or": "1", "count/not": "1"}
