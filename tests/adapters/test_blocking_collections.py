"""Live dictionaries and job queues with the blocking client, on a kv-node."""

import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from twisted.internet.defer import Deferred

from twisted_kv import BadRequest, Closed, LeaseLost, OutcomeUnknown
from twisted_kv.blocking import Clerk
from twisted_kv.client.coordination import job_queue


@pytest.mark.slow
def test_a_queue(node: str) -> None:
    with Clerk(node) as clerk:
        queue = clerk.queue("b")
        queue.put("job")
        for job in queue:
            with pytest.raises(ZeroDivisionError), job:
                assert (job.value, job.attempt, job.is_lost, job.lost.is_set()) == ("job", 1, False, False)
                assert 1 / 0
            break
        again = queue.next()
        assert again.attempt == 2 and again.token > job.token
        with pytest.raises(LeaseLost):
            job.finish()
        again.finish()
        assert queue.count() == 0


@pytest.mark.slow
def test_a_live_dictionary_in_several_threads(node: str) -> None:
    with Clerk(node) as clerk:
        clerk.put_many({f"live/{number}": "x" for number in range(50)})
        with clerk.live_dict("live/") as keys:
            assert keys == dict(clerk.items("live/"))

            def change() -> None:
                for number in range(50):
                    clerk.delete(f"live/{number}")

            changing = threading.Thread(target=change)
            changing.start()
            while keys:
                assert all(value == "x" for _, value in keys.items())
                assert len([*keys]) <= 50
            changing.join()
        with pytest.raises(Closed):
            keys.changed()


def test_a_change_between_reading_and_waiting_is_not_missed(node: str) -> None:
    with Clerk(node) as clerk, clerk.live_dict("between/") as keys:
        clerk.put("between/a", "1")
        while keys.copy() != {"between/a": "1"}:
            pass
        keys.changed()
        other = threading.Thread(target=keys.changed)
        other.start()
        other.join()


def test_a_forked_child(node: str, run_in_fork: Any) -> None:
    """It follows the keys itself. The job belongs to its parent, which renews the lease."""
    with Clerk(node) as clerk, clerk.live_dict("forked/") as keys:
        queue = clerk.queue("forked")
        queue.put("job")
        job = queue.next()

        def work() -> str:
            clerk.put("forked/a", "1")
            while not keys:
                keys.changed()
            with pytest.raises(BadRequest, match="this job belongs to the parent"):
                job.finish()
            return str(keys.copy())

        assert run_in_fork(work) == "{'forked/a': '1'}"
        job.finish()


def test_another_process_can_get_a_queue(node: str) -> None:
    with Clerk(node) as clerk:
        pickle.loads(pickle.dumps(clerk.queue("pickled"))).put("job")
        assert clerk.queue("pickled").next().value == "job"


def test_waiters_fail_when_their_clerk_is_closed(node: str) -> None:
    with ThreadPoolExecutor(2) as pool, Clerk(node) as holder, holder.lock("closed"):
        with Clerk(node) as clerk, holder.watch("") as watch:
            waits = [pool.submit(clerk.lock("closed").acquire), pool.submit(clerk.queue("no").next)]
            for _ in waits:  # each puts a key into a queue
                next(change for change in watch if change.value is not None)
        assert [type(wait.exception(120)) for wait in waits] == [Closed] * 2


def test_jobs_are_taken_and_finished_with_futures(node: str) -> None:
    with Clerk(node) as clerk:
        queue = clerk.queue("futures", attempts_max=1)
        assert queue.next_future(wait=0).result(120) is None and queue.next_future().cancel()
        takes = [queue.next_future() for _ in range(3)]
        ids = {queue.put("job") for _ in takes}
        jobs = [take.result(120) for take in takes]
        assert {job.id for job in jobs} == ids
        assert queue.exchange(jobs, 2) == ([], {}) and queue.jobs() == []


def test_an_exchange_names_the_jobs_that_it_cannot_finish(node: str) -> None:
    with Clerk(node) as clerk:
        queue = clerk.queue("exchange")
        queue.put("removed")
        removed = queue.next()
        queue.clear()
        for value in "abcd":
            queue.put(value)
        (first, second), errors = queue.exchange([removed], 2)
        assert (first.value, second.value, [*errors]) == ("a", "b", [removed]) and type(errors[removed]) is LeaseLost
        second.give_back(delay=1000)
        jobs, errors = queue.exchange([first, second], 5)
        assert ([job.value for job in jobs], errors) == (["c", "d"], {})
        assert {job.value: job.state for job in queue.jobs()} == {"b": "delayed", "c": "running", "d": "running"}


@pytest.mark.pure
@pytest.mark.slow
def test_an_exchange_does_not_wait_for_ever_for_one_finish(node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with Clerk(node, timeout=120) as clerk:
        queue = clerk.queue("blocked")
        queue.put("blocked")
        blocked, removals = queue.next(), []
        monkeypatch.setattr(job_queue.JobQueue, "_remove", lambda *_: removals.append(Deferred()) or removals[0])
        monkeypatch.setattr(blocked.wrapped._queue._router, "default_timeout", lambda: 0.2)
        _, errors = queue.exchange([blocked], 0)
        monkeypatch.undo()
        assert type(errors[blocked]) is OutcomeUnknown and not removals[0].called
