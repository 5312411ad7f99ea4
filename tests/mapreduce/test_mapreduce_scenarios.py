"""The MapReduce tests of the public courses, under their own names, on Dask workers that are processes.

The courses keep intermediate results in a shared file system, and let workers fail for ever. Dask loses them with their
worker, so here the failures end after a number.
"""

import os
import signal
import threading
from collections import Counter
from random import Random

import pytest

from tests.mapreduce.dask_processes import SECONDS, Call, DaskProcesses, observed
from tests.mapreduce.sequential_jobs import counted, indexed, python_texts
from twisted_kv.mapreduce.examples import inverted_index, word_count

pytestmark = pytest.mark.process
NUMBERS = 100_000


def put_numbers(clerk, files):
    """Store all numbers, one in a line; return the result that the word count must have."""
    each = NUMBERS // files
    clerk.put_many({f"text/{n}": "\n".join(map(str, range(n * each, (n + 1) * each))) for n in range(files)})
    return sorted((f"out/{number}", "1") for number in range(NUMBERS))


@pytest.fixture
def texts(clerk):
    """Eight stored texts of the same length."""
    texts = {key: text[:2000].ljust(2000) for key, text in python_texts(8).items()}
    clerk.put_many(texts)
    return texts


def meeting(workers):
    """Return a function at which the first call of each worker waits for those of the others, and the workers seen."""
    barrier, seen = threading.Barrier(workers, timeout=SECONDS), set()

    def meet(call: Call) -> None:
        if call.pid not in seen:
            seen.add(call.pid)
            barrier.wait()

    return meet, seen


def killing(workers, after):
    """Return a function that kills so many workers, each at a call after its first ones, and the workers killed."""
    calls, killed, lock = Counter(), [], threading.Lock()

    def kill(call: Call) -> None:
        with lock:
            calls[call.pid] += 1
            if calls[call.pid] > after and len(killed) < workers:
                killed.append(call.pid)
                os.kill(call.pid, signal.SIGKILL)

    return kill, killed


@pytest.mark.long
def test_sequential_single(clerk, run_job):
    expected = put_numbers(clerk, files=1)
    run_job(word_count.map, word_count.reduce, workers=1)
    assert [*clerk.items("out/")] == expected


@pytest.mark.long
def test_sequential_many(clerk, run_job):
    expected = put_numbers(clerk, files=5)
    run_job(word_count.map, word_count.reduce, workers=1)
    assert [*clerk.items("out/")] == expected


@pytest.mark.long
def test_basic(clerk, run_job, two_workers):
    expected = put_numbers(clerk, files=100)
    meet, seen = meeting(2)
    with observed(word_count.map, meet) as map:
        run_job(map, word_count.reduce, scheduler=two_workers.address)
    assert [*clerk.items("out/")] == expected
    assert len(seen) == 2


@pytest.mark.long
def test_one_failure(clerk, run_job, tmp_path):
    expected = put_numbers(clerk, files=100)
    kill, killed = killing(1, after=10)
    with DaskProcesses(tmp_path, 2) as dask, observed(word_count.map, kill) as map:
        run_job(map, word_count.reduce, scheduler=dask.address)
    assert [*clerk.items("out/")] == expected
    assert len(killed) == 1


@pytest.mark.long
def test_many_failures(clerk, run_job, tmp_path):
    expected = put_numbers(clerk, files=100)
    (kill_map, killed_in_map), (kill_reduce, killed_in_reduce) = killing(4, after=10), killing(4, after=10)
    with (
        DaskProcesses(tmp_path, 2, ALLOWED_FAILURES="8") as dask,
        observed(word_count.map, kill_map) as map,
        observed(word_count.reduce, kill_reduce, ending="000") as reduce,
    ):
        run_job(map, reduce, scheduler=dask.address)
    assert [*clerk.items("out/")] == expected
    assert len({*killed_in_map, *killed_in_reduce}) == 8


def test_wc(clerk, run_job, two_workers, texts):
    run_job(word_count.map, word_count.reduce, scheduler=two_workers.address)
    assert dict(clerk.items("out/")) == counted(texts)


@pytest.mark.long
def test_indexer(clerk, run_job, two_workers, texts):
    run_job(inverted_index.map, inverted_index.reduce, scheduler=two_workers.address)
    assert dict(clerk.items("out/")) == indexed(texts)


@pytest.mark.long
def test_map_parallelism(run_job, two_workers, texts):
    meet, seen = meeting(2)
    with observed(word_count.map, meet) as map:
        run_job(map, word_count.reduce, scheduler=two_workers.address)
    assert len(seen) == 2


@pytest.mark.long
def test_reduce_parallelism(run_job, two_workers, texts):
    meet, seen = meeting(2)
    with observed(word_count.reduce, meet, ending="e") as reduce:
        run_job(word_count.map, reduce, scheduler=two_workers.address)
    assert len(seen) == 2


@pytest.mark.long
def test_job_count(run_job, two_workers, texts):
    """While one map waits, the other worker does not repeat it."""
    calls: list[Call] = []
    has_other_worker_continued = threading.Event()

    def hold_the_first(call: Call) -> None:
        calls.append(call)
        if call is calls[0]:
            assert has_other_worker_continued.wait(SECONDS)
        elif len(calls) >= 3:
            has_other_worker_continued.set()

    with observed(word_count.map, hold_the_first) as map:
        run_job(map, word_count.reduce, scheduler=two_workers.address)
    assert sorted(call.key for call in calls) == sorted(texts)


@pytest.mark.long
def test_early_exit(clerk, run_job, two_workers, texts):
    """No result is written before the last reduce, and all are when the driver returns."""
    written: list[int] = []
    with observed(word_count.reduce, lambda _: written.append(clerk.count("out/")), ending="e") as reduce:
        run_job(word_count.map, reduce, scheduler=two_workers.address)
        assert dict(clerk.items("out/")) == counted(texts)
    assert set(written) == {0}


@pytest.mark.long
def test_crash(clerk, run_job, texts, tmp_path, new_seed):
    """Each function has four faults at random calls: its worker dies, or is suspended for good."""
    random, lock = Random(new_seed), threading.Lock()

    def crashing(signums: list[int]):
        def crash(call: Call) -> None:
            with lock:
                if signums and (random.random() < 2 / 3 or call.key == max(texts)):
                    os.kill(call.pid, signums.pop())

        return crash

    in_map, in_reduce = ([signal.SIGKILL, signal.SIGSTOP, signal.SIGKILL, signal.SIGKILL] for _ in range(2))
    with (
        DaskProcesses(tmp_path, 3, ALLOWED_FAILURES="100", WORKER_TTL="5s") as dask,
        observed(word_count.map, crashing(in_map)) as map,
        observed(word_count.reduce, crashing(in_reduce), ending="e") as reduce,
    ):
        run_job(map, reduce, scheduler=dask.address)
    assert dict(clerk.items("out/")) == counted(texts), new_seed
    assert in_map == in_reduce == []
