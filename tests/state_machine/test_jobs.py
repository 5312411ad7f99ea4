"""The operation for jobs has the results of the simulator's model, and is checked before it is logged."""

from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.simulation.checkers.model_keys import ModelKeys, ModelLock
from twisted_kv.state_machine.commands import LOCKED, ErrorOutcome, Operation, SetFull
from twisted_kv.state_machine.commit_commands import LockedPart
from twisted_kv.state_machine.keys.growth import GrowthLimits
from twisted_kv.state_machine.keys.job_names import range_of_priority
from twisted_kv.state_machine.keys.jobs import JOB_CHANGES, JOB_RESULTS, FinishedJob, FinishJob, NoJob, TakeJob
from twisted_kv.state_machine.keys.permissions import keys_read, keys_written
from twisted_kv.state_machine.keys.transaction_checks import check_request
from twisted_kv.state_machine.quota_index import QuotaIndex
from twisted_kv.state_machine.quotas import SetQuotaUsage
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction

QUEUE = "queue/{q}/"
LIMIT = 100


class Queue:
    """A shard and its model, which must agree after each operation."""

    def __init__(self) -> None:
        self.shard, self.model = Shard(), ModelKeys()
        self.session = self.shard.sessions.open(bytes(16), "")
        self._sequence = 0

    def put(self, **keys: Any) -> None:
        """Put keys such as ``waiting_a``; None deletes one."""
        steps = [Step("d" if text is None else "p", QUEUE + key.replace("_", "/"), text) for key, text in keys.items()]
        self._execute("t", TRANSACTIONS.encode(Transaction((), tuple(steps))))

    def change(self, change: TakeJob | FinishJob, full: SetFull | None = None) -> Any:
        outcome = self._execute("j", JOB_CHANGES.encode(change), full)
        return JOB_RESULTS.decode(outcome.value) if hasattr(outcome, "value") else outcome

    def lock(self, key: str) -> None:
        part, id_ = Transaction((), (Step("g", QUEUE + key),)), (0, 1, len(self.model.locks))
        self.shard.keys.locks.set(id_, LockedPart(1, TRANSACTIONS.encode(part), "", ()))
        self.model.locks[id_] = ModelLock(1, part, "", frozenset())

    def _execute(self, verb: str, value: bytes, full: SetFull | None = None) -> Any:
        self._sequence += 1
        operation = Operation(verb, QUEUE, value, self.session, self._sequence, self._sequence)
        limits = full and GrowthLimits(full, SetQuotaUsage(), QuotaIndex(), Counter())
        outcome = finish(self.shard.execute(operation, LIMIT, limits=limits))
        is_locked = self.model.is_locked(verb, QUEUE, value)
        expected = LOCKED if is_locked else self.model.execute(verb, QUEUE, value, LIMIT, full=full)
        assert outcome.error == expected.error if isinstance(expected, ErrorOutcome) else outcome == expected
        keys = self.shard.keys
        assert {key: keys.entry(key) for key in keys} == {key: self.model.entry(key) for key in self.model.present}
        assert {*map(int, keys.leases)} == self.model.leases.keys()
        return outcome


@pytest.mark.parametrize(("level", "is_locked", "is_marked"), [(4, False, False), (5, True, False), (5, False, True)])
def test_an_older_worker_is_marked_only_if_all_members_do_so(level: int, is_locked: bool, is_marked: bool) -> None:
    queue = Queue()
    queue.put(partitions="8")
    if is_locked:
        queue.lock("turn.older")
    take = Operation("j", QUEUE, JOB_CHANGES.encode(TakeJob(1, 1000)), queue.session, 2, 2)
    assert isinstance(JOB_RESULTS.decode(finish(queue.shard.execute(take, LIMIT, level=level)).value), NoJob)
    assert (f"{QUEUE}turn.older" in queue.shard.keys) == is_marked and not [*queue.shard.keys.leases]


@pytest.mark.slow
@given(st.lists(st.sampled_from(["waits", "runs", "runs", "runs", "abandoned"]), max_size=40), st.data())
def test_any_queue_is_worked_off_as_in_the_model(states: list[str], data: st.DataObject) -> None:
    queue, names = Queue(), data.draw(st.permutations(range(len(states))))
    names = [data.draw(st.sampled_from(["", "", "t", "0.000t", "0.099t", "u.101t"])) + str(name) for name in names]
    for name, state in zip(names, states, strict=True):
        kinds = {"waits": ["waiting"], "runs": ["running", "worker"], "abandoned": ["running"]}[state]
        queue.put(**{f"{kind}_{name}": "1" for kind in ("value", *kinds)})
    locked = data.draw(st.sets(st.sampled_from(names), max_size=3)) if names else set()
    for name in sorted(locked):
        queue.lock(f"value/{name}")
    taken = set()
    while not isinstance(job := queue.change(TakeJob(len(taken) + 1, 1000)), NoJob):
        taken.add(job.name)
        if job.token % 2:
            assert queue.change(FinishJob(len(taken), job.name, job.token)) == FinishedJob("removed")
    available = {name for name, state in zip(names, states, strict=True) if state != "runs"}
    assert taken == available - locked
    assert job.is_locked == bool(available & locked)


@pytest.mark.parametrize(("level", "name"), [(5, "t1"), (6, "0.000t2")])
@pytest.mark.parametrize("kind", ["waiting", "running"])
def test_priorities_count_only_if_all_members_know_them(level: int, name: str, kind: str) -> None:
    queue = Queue()
    queue.put(waiting_t1="0")
    queue.put(**{f"{kind}_0.000t2": "0"})
    take = Operation("j", QUEUE, JOB_CHANGES.encode(TakeJob(1, 1000)), queue.session, 3, 3)
    assert JOB_RESULTS.decode(finish(queue.shard.execute(take, LIMIT, level=level)).value).name == name


@pytest.mark.parametrize("others", [[], ["u.101t"]])
def test_an_upgrade_keeps_the_index_of_a_queue_without_priorities(others: list[str]) -> None:
    queue, names = Queue(), [f"t{number}" for number in range(30, 10, -1)]
    for name in others + names:
        queue.put(**{f"waiting_{name}": "0"})
    keys = queue.shard.keys
    finish(keys.creation_orders.by_age(keys, QUEUE + "waiting/", QUEUE + "waiting0"))
    work = sum(keys.creation_orders.by_age(keys, *range_of_priority(QUEUE, "waiting", 0)))
    assert (work == 0) == (not others)
    assert queue.change(TakeJob(1, 1000)).name == names[0]
    queue.put(**{"waiting_0.099t": "0", "waiting_t0": "0"})
    assert [queue.change(TakeJob(2 + n, 1000)).name for n in range(21)] == ["0.099t", *names[1:], "t0"]


def test_only_the_present_worker_finishes_a_job() -> None:
    queue = Queue()
    queue.put(value_a="work", waiting_a="0")
    first = queue.change(TakeJob(1, 1000))
    queue.put(worker_a=None)
    second = queue.change(TakeJob(2, 1000))
    assert (second.text, second.attempt) == ("work", 2) and second.token > first.token
    assert queue.change(FinishJob(2, "a", first.token)) == FinishedJob("lost")
    assert 2 in queue.model.leases, "a lease with keys is not revoked"
    assert queue.change(FinishJob(2, "a", second.token)) == FinishedJob("removed")
    assert queue.change(FinishJob(1, "a", first.token)) == FinishedJob("absent")
    assert not queue.model.present and not queue.model.leases


def test_a_job_that_a_transaction_has_locked_is_finished_later() -> None:
    queue = Queue()
    queue.put(value_a="work", waiting_a="0")
    job = queue.change(TakeJob(1, 1000))
    queue.lock("worker/a")
    assert queue.change(FinishJob(1, "a", job.token)) == LOCKED


def test_no_job_begins_with_a_lease_in_use_or_without_a_reserve() -> None:
    queue = Queue()
    queue.put(value_a="", waiting_a="0", value_b="", waiting_b="0")
    assert queue.change(TakeJob(1, 1000), SetFull(1, 1 << 20, has_reserve=False)).error == "Unavailable"
    job = queue.change(TakeJob(1, 1000), SetFull(1, 1 << 20, has_reserve=True))
    assert queue.change(TakeJob(1, 1000)).error == "BadRequest"
    assert queue.change(FinishJob(1, "a", job.token), SetFull(1, 1 << 20, has_reserve=False)).state == "removed"


def test_keys_that_no_worker_has_written_do_not_stop_a_server() -> None:
    shard = Shard()
    session = shard.sessions.open(bytes(16), "")
    for key, value in {
        "waiting/a": b"\xff",
        "waiting/b": "-7",
        "running/c": "",
        "running/d": "x",
        "worker/e": "",
    }.items():
        shard.keys.change(QUEUE + key, value)
    operations = [Operation("j", QUEUE, JOB_CHANGES.encode(TakeJob(n, 1000)), session, n, n) for n in (1, 2, 3)]
    jobs: list[Any] = [JOB_RESULTS.decode(finish(shard.execute(each, LIMIT)).value) for each in operations]
    assert [(job.attempt, job.text, job.data) for job in jobs] == [(1, None, None)] * 3


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (QUEUE, b"nonsense"),
        (QUEUE, None),
        ("queue/q/", JOB_CHANGES.encode(TakeJob(1, 1000))),
        (QUEUE + "value/", JOB_CHANGES.encode(TakeJob(1, 1000))),
        (QUEUE, JOB_CHANGES.encode(TakeJob(0, 1000))),
        (QUEUE, JOB_CHANGES.encode(TakeJob(1, 0))),
        (QUEUE, JOB_CHANGES.encode(FinishJob(-1, "a", 1))),
    ],
)
def test_an_invalid_change_is_not_logged(key: str, value: Any) -> None:
    assert check_request(Operation("j", key, value, 1, 1, 1), LIMIT).error == "BadRequest"


def test_the_operation_needs_all_rights_on_the_queue() -> None:
    operation = Operation("j", QUEUE, JOB_CHANGES.encode(TakeJob(1, 1000)), 1, 1, 1)
    assert check_request(operation, LIMIT) is None
    assert [*keys_read(operation)] == [*keys_written(operation)] == [QUEUE]
