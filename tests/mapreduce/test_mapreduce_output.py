"""The lock of a prefix, and the replacement of its keys: also with lost answers, late writes and Ctrl-C."""

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from tests.mapreduce.dask_processes import SECONDS
from twisted_kv import BadRequest, LeaseLost, OutcomeUnknown, Overloaded, Unavailable
from twisted_kv.adapters.blocking_client import Futures
from twisted_kv.mapreduce.output import Output, check_prefixes, open_output

OLD = {"out/kept": "old", "out/stale": "old"}
NEW = {"out/kept": "new"} | {f"out/{n}": "new" for n in range(300)}
STATE = "mapreduce/out/{state}"


def opened(clerk, into="out/", **options):
    return open_output(clerk, into, 128, ttl=SECONDS, **options)


def contents(clerk, prefix=""):
    return {key: value for key, value in clerk.items(prefix) if "{written}" not in key}


def replace(clerk, results, on_progress=max, into="out/", **options):
    with opened(clerk, into, **options) as output:
        output.add(results.items())
        return output.replace(on_progress)


def end_lock(clerk):
    """Do what the servers do when the driver has been silent for too long."""
    clerk.delete_many([*clerk.keys("mapreduce/out/{lock")])


@pytest.mark.parametrize(
    ("source", "into", "cause"),
    [
        ("a/", "a/", "overlap"),
        ("a/", "a/b/", "overlap"),
        ("a/b/", "a/", "overlap"),
        ("", "a/", "overlap"),
        ("a/", "", "overlap"),
        ("a/", "mapreduce/b/", "locks"),
        ("a/", "count", "would also delete keys such as 'counts'"),
        (b"a/", "b/", "not bytes"),
    ],
)
def test_prefixes_that_are_refused(source, into, cause):
    with pytest.raises(BadRequest, match=cause):
        check_prefixes(source, into)


def test_the_prefix_is_replaced_and_nothing_else(clerk):
    clerk.put_many(OLD | {"out": "other", "out0": "other"})
    results = NEW | {"out/": "", "out/\0": b"", "out/1e3": "007"}
    assert replace(clerk, results, replaces_all=True) == (len(results), 1)
    assert contents(clerk) == results | {"out": "other", "out0": "other", STATE: "complete"}


@pytest.mark.slow
def test_more_results_in_one_shard_than_a_transaction_takes(clerk):
    results = {f"{{a}}/{n}": "" for n in range(300)} | {f"{{a}}/large{n}": "x" * 2_000_000 for n in range(9)}
    replace(clerk, results, into="{a}/")
    assert dict(clerk.items("{a}/")) == results


def test_an_error_before_the_writes_leaves_nothing(clerk):
    clerk.put_many(OLD)
    with suppress(KeyboardInterrupt), opened(clerk, replaces_all=True) as output:
        output.add(NEW.items())
        raise KeyboardInterrupt
    assert contents(clerk) == OLD


@pytest.mark.slow
@pytest.mark.parametrize("other", ["out/{a}/", "out/", "out/{a}/b/"])
def test_a_second_job_is_refused(clerk, other):
    with opened(clerk, "out/{a}/") as first:
        with pytest.raises(Unavailable, match=r"another job writes into 'out/\{a\}/'"):
            replace(clerk, {}, into=other)
        replace(clerk, {}, into="out/{b}/")
        first.replace(max)
    replace(clerk, {}, into=other)


def test_one_of_several_jobs_that_begin_together_runs(clerk):
    barrier = threading.Barrier(4, timeout=SECONDS)

    def has_got_the_lock(_):
        with suppress(Unavailable), opened(clerk):
            barrier.wait()
            return True
        barrier.wait()
        return False

    with ThreadPoolExecutor(4) as threads:
        assert sum(threads.map(has_got_the_lock, range(4))) == 1


@pytest.mark.slow
def test_a_driver_that_has_lost_its_lock_writes_nothing(clerk):
    with opened(clerk) as stalled:
        stalled.add(OLD.items())
        end_lock(clerk)
        replace(clerk, NEW)
        with pytest.raises(LeaseLost):
            stalled.replace(max)
    assert contents(clerk) == NEW | {STATE: "complete"}


@pytest.mark.slow
def test_a_driver_that_stalls_during_its_writes_does_not_change_the_results_of_the_next(clerk):
    with opened(clerk) as stalled, ExitStack() as stack:

        def stall(done, total):
            if not following:
                end_lock(clerk)
                following.append(stack.enter_context(opened(clerk)))
                following[0].add(OLD.items())
                following[0].replace(max)

        following: list[Output] = []
        stalled.add(NEW.items())
        with pytest.raises(OutcomeUnknown, match=r"'out/' may be replaced in part: .* run the job again"):
            stalled.replace(stall)
        assert dict(clerk.items("out/")) == OLD


@pytest.mark.slow
@pytest.mark.parametrize("error", [OutcomeUnknown("x"), Unavailable("x"), Overloaded()], ids=repr)
def test_batches_are_repeated_and_a_late_one_has_no_effect(clerk, monkeypatch, error):
    delayed = []

    def transact(self, when, then):
        if len(delayed) == 3:
            return original(self, when, then)
        delayed.append((when, then))
        failed = Future()
        failed.set_exception(error)
        return failed

    original = Futures.transact
    with opened(clerk) as output:
        monkeypatch.setattr(Futures, "transact", transact)
        output.add(NEW.items())
        output.replace(max)
    assert dict(clerk.items("out/")) == NEW
    replace(clerk, OLD)
    assert [clerk.transact(*late).succeeded for late in delayed] == [False] * 3


def interrupting(times):
    left = [*range(times)]

    def on_progress(done, total):
        if left:
            left.pop()
            raise KeyboardInterrupt

    return on_progress


def test_ctrl_c_during_the_writes_lets_them_finish(clerk, capsys):
    replace(clerk, OLD)
    with pytest.raises(KeyboardInterrupt):
        replace(clerk, NEW, interrupting(1))
    assert contents(clerk) == NEW | {STATE: "complete"}
    assert "interrupt again" in capsys.readouterr().err


@pytest.mark.slow
def test_ctrl_c_right_after_the_state_was_written_lets_the_writes_finish(clerk, monkeypatch):
    wait, interrupt = Output._wait, interrupting(1)

    def wait_and_interrupt(*arguments):
        count = wait(*arguments)
        if arguments[1].steps[0].key == STATE:
            interrupt(0, 0)
        return count

    monkeypatch.setattr(Output, "_wait", wait_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        replace(clerk, NEW)
    assert contents(clerk) == NEW | {STATE: "complete"}


@pytest.mark.slow
def test_incomplete_results_are_marked_until_the_next_job(clerk):
    with pytest.raises(KeyboardInterrupt):
        replace(clerk, NEW, interrupting(2))
    assert 0 < clerk.count("out/") < len(NEW)
    assert contents(clerk, "mapreduce/") == {STATE: "writing"}
    replace(clerk, OLD)
    assert contents(clerk) == OLD | {STATE: "complete"}


@pytest.mark.slow
def test_a_job_replaces_only_the_results_of_jobs(clerk):
    replace(clerk, NEW, value_bytes_max=100)
    replace(clerk, OLD)
    assert clerk.count("mapreduce/out/{written}/") == 1
    clerk.put("out/7", "an order")  # the job before the last one had this key
    with pytest.raises(BadRequest, match=r"1 key that no job .* 'out/7'; nothing was changed"), opened(clerk):
        pytest.fail("the job has started")
    clerk.delete_many(["out/7", "out/stale"])
    with opened(clerk) as output:
        output.add(NEW.items())
        clerk.put("out/7", "an order")
        with pytest.raises(BadRequest, match="'out/7'"):
            output.replace(max)
    assert contents(clerk, "out/") == {"out/7": "an order", "out/kept": "old"}
