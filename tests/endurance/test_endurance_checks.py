"""Each check of an endurance run fails when it should."""

import json
from collections import defaultdict
from types import SimpleNamespace

import pytest

from tests.endurance.endurance_checks import CLIENTS, MIB, judge
from tests.endurance.endurance_clients import Accounts, Registers, WatchedKeys, WrongAnswer
from tests.endurance.endurance_command import main
from tests.endurance.endurance_records import FILE

SECONDS = range(0, 401, 10)
SERVER = "host-1/group-1-1"


def sound_run():
    """Memory grows in the first half, and a host that is not the lasting one is restarted in each quarter."""

    def sample(at):
        process = {"memory": (60 + min(at, 200) // 10) * MIB, "files": 30, "threads": 3, "processor": at / 10}
        processes = {SERVER: {"pid": 1, **process}, "host-2": {"pid": 2 + at // 100, **process}}
        return {"at": at, "processes": processes, "disks": {"host-1": 20 * MIB}}

    return defaultdict(
        list,
        sample=[*map(sample, SECONDS)],
        step=[{"at": at, "name": name, "seconds": 0.01, "error": None} for at in SECONDS for name in CLIENTS],
        fault=[{"at": 250, "name": "kill_host"}, {"at": 350, "name": "stop_host"}],
        accepted=[{"at": at, "number": at} for at in SECONDS],
        executed=[{"at": at, "number": at} for at in SECONDS],
        checked=[{"at": 400}],
        compared=[{"at": 400, "verdicts": ["same", "same"], "keys": ["register/1"]}],
    )


def at_the_end(kind, change):
    return lambda records: [change(each) for each in records[kind] if each["at"] > 300]


def in_server(field, value):
    return at_the_end("sample", lambda each: each["processes"][SERVER].update({field: value(each["at"])}))


def in_steps(name, **fields):
    return at_the_end("step", lambda each: each["name"] == name and each.update(fields))


def lose_tasks(*numbers):
    return lambda records: records.update(executed=[e for e in records["executed"] if e["number"] not in numbers])


DAMAGE = {
    f"not level: memory of {SERVER}": in_server("memory", lambda _: 83 * MIB),
    f"not level: open files of {SERVER}": in_server("files", lambda _: 37),
    f"not level: threads of {SERVER}": in_server("threads", lambda _: 6),
    "not level: processor time": in_server("processor", lambda at: at / 5),
    "not level: disk space of host-1": at_the_end("sample", lambda each: each["disks"].update({"host-1": 24 * MIB})),
    "not level: latency of etcd,": in_steps("etcd", seconds=0.021),
    f"{SERVER} was restarted": in_server("pid", lambda _: 100),
    "redis has completed only 0 of 10": in_steps("redis", error="ConnectionError"),
    "native has failed with Unavailable": lambda records: records["step"][0].update(error="Unavailable"),
    "got a wrong answer: old": lambda records: records["wrong"].append({"name": "etcd", "text": "old"}),
    "task 260 of Celery is lost": lose_tasks(250, 260),
    "task 350 of Celery is lost": lose_tasks(350),
    "task 100 of Celery is lost": lose_tasks(100),
    "comparison of the members": lambda records: records["compared"][0].update(verdicts=["same", "different"]),
    "keys of closed Clerks": lambda records: records["compared"][0].update(keys=["visitor/7"]),
    "pages of expired collections": lambda records: records["compared"][0].update(keys=["redis:expiring:7\uffff0"]),
    "host-2.log has an error": lambda records: records["logged"].append({"file": "host-2.log", "line": "Traceback"}),
    "has not reached its last check": lambda records: records["checked"].clear(),
    "had no fault": lambda records: records["fault"].pop(),
}


def test_a_sound_run_passes_although_celery_has_lost_a_task_with_its_host():
    records = sound_run()
    lose_tasks(250)(records)
    lines, problems = judge(records)
    assert not problems and "There were 2 faults, and 1 of 41 tasks of Celery were lost." in lines


@pytest.mark.parametrize("expected", DAMAGE)
def test_each_damage_is_the_only_problem(expected):
    records = sound_run()
    DAMAGE[expected](records)
    (problem,) = judge(records)[1]
    assert expected in problem
    is_about_quarters = any(words in expected for words in ("not level", "completed only", "no fault"))
    assert judge(records, with_levels=False)[1] == ([] if is_about_quarters else [problem])


def test_a_short_run_notices_a_large_leak():
    records = sound_run()
    in_server("memory", lambda _: 91 * MIB)(records)
    assert judge(records, with_levels=False)[1] == [f"not level: memory of {SERVER}, MiB"]


@pytest.mark.parametrize(("kinds_missing", "status"), [((), 0), (("checked",), 1), (("sample",), 1)])
def test_the_exit_status_of_a_judgement(tmp_path, capsys, kinds_missing, status):
    kept = [{"kind": kind, **each} for kind, some in sound_run().items() if kind not in kinds_missing for each in some]
    (tmp_path / FILE).write_text("".join(f"{json.dumps(each)}\n" for each in kept) + '{"kind": "cut off')
    assert main(["--judge", str(tmp_path)]) == status
    assert ("FAILED" if status else "Passed.") in capsys.readouterr().out


def test_a_register_may_have_an_unanswered_value_but_no_older_one():
    def put(key, value):
        if value.strip() == "2":
            raise TimeoutError
        stored[key] = value

    stored = {}
    registers = Registers(1, stored.get, put)
    registers.step(1)
    with pytest.raises(TimeoutError):
        registers.step(2)
    registers.step(3)
    stored["register/0"] = "2"
    registers.check()
    for lost in ("1", None):
        stored["register/0"] = lost
        with pytest.raises(WrongAnswer):
            registers.check()
        with pytest.raises(WrongAnswer):
            registers.step(4)


@pytest.mark.parametrize(
    ("second", "resync"), [(0, False), (2, False), (1, True)], ids=["repeated", "skipped", "resync"]
)
def test_a_wrong_change_of_the_watch_is_noticed(second, resync):
    def change(number, resync=False):
        return SimpleNamespace(key=f"watched/{number}", value=str(number), resync=resync)

    watched = WatchedKeys([change(0), change(second, resync)], put=lambda key, value: None)
    watched.step(0)
    with pytest.raises(WrongAnswer):
        watched.step(1)


def test_a_lost_transaction_is_noticed():
    class Store(dict):
        put = dict.__setitem__

        def transaction(self, function):
            return function(self)

    accounts = Accounts(store := Store())
    accounts.step(0)
    accounts.check()
    store.update({f"account/{number}": "7" for number in range(16)})
    for call in (accounts.check, lambda: accounts.step(1)):
        with pytest.raises(WrongAnswer):
            call()
