"""Judges the records of an endurance run.

The first half of a run fills logs, histories and caches. A figure is level if it is not much higher in the fourth
quarter than in the third.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from statistics import median, quantiles

from tests.endurance.endurance_churn import EXPIRING_PREFIX

Records = dict[str, list[dict]]

LASTING = re.compile(r"application|host-1(/.*)?")
"""The processes that no fault ends. The others are too young to show a leak."""
CLERKS = ("native", "transaction", "watch", "new Clerk", "new watches")
"""A Clerk hides all faults of a run. The other clients get errors when their host fails."""
CLIENTS = (*CLERKS, "etcd", "etcdctl", "redis", "celery", "collection", "scan", "user")
STEPS_MIN = 3
"""Each client must have so many successful steps in a quarter, and more of them than failed ones."""
LOSE_A_TASK = ("kill_host", "freeze_host", "freeze_lasting_host", "kill_clients")
"""Celery takes a task from Redis before it stores it as taken, so a worker loses one if the reply does not arrive."""
FAULT_MARGIN_SECONDS = 10
MIB = 2**20
MEMORY_MARGIN_MIB = 2
SHORT_MEMORY_MARGIN_MIB = 10
"""For a short run, whose caches and histories still grow by up to half of this per quarter."""


@dataclass(frozen=True)
class Figure:
    """A value in the third and in the fourth quarter, and the highest one that counts as level."""

    name: str
    third: float
    fourth: float
    limit: float

    @classmethod
    def of(cls, name: str, values: list[float], factor: float = 1, margin: float = 0) -> Figure:
        return cls(name, *values, limit=factor * values[0] + margin)

    def __str__(self) -> str:
        return f"{self.name:52}{self.third:9.1f}{self.fourth:9.1f}{self.limit:9.1f}"


def last_quarters(records: Records, kind: str) -> list[list[dict]]:
    """Return the records of a kind in the third and in the fourth quarter of the time that has samples."""
    began, ended = records["sample"][0]["at"], records["sample"][-1]["at"]
    bounds = [began + (ended - began) * share for share in (0.5, 0.75, 1)]
    return [[each for each in records[kind] if start < each["at"] <= end] for start, end in pairwise(bounds)]


def durations(steps: list[dict], client: str) -> list[float]:
    """Return the milliseconds of the successful steps of a client."""
    return [1000 * each["seconds"] for each in steps if each["name"] == client and not each["error"]]


def processor_seconds(samples: list[dict]) -> float:
    """Return the processor time of the hosts and their servers between the first and the last sample."""
    readings = defaultdict(list)
    for sample in samples:
        for name, process in sample["processes"].items():
            if name != "application":
                readings[process["pid"]].append(process["processor"])
    return sum(each[-1] - each[0] for each in readings.values())


def figures(records: Records, with_levels: bool = True) -> Iterator[Figure]:
    """Yield the figures that must be level. Without ``with_levels``, these are only the memory figures."""
    samples, steps = last_quarters(records, "sample"), last_quarters(records, "step")

    def medians(part: str, name: str, field: str | None = None, unit: int = 1) -> list[float]:
        found = [[each[part][name] for each in quarter if name in each[part]] for quarter in samples]
        return [median(each[field] if field else each for each in quarter) / unit for quarter in found]

    lasting = sorted({name for each in samples[0] for name in each["processes"] if LASTING.fullmatch(name)})
    margin = MEMORY_MARGIN_MIB if with_levels else SHORT_MEMORY_MARGIN_MIB
    for name in lasting:
        yield Figure.of(f"memory of {name}, MiB", medians("processes", name, "memory", MIB), margin=margin)
    if not with_levels:
        return
    for name in lasting:
        yield Figure.of(f"open files of {name}", medians("processes", name, "files"), margin=6)
    for name in lasting:
        yield Figure.of(f"threads of {name}", medians("processes", name, "threads"), margin=2)
    for name in sorted({name for each in samples[0] for name in each["disks"]}):
        yield Figure.of(f"disk space of {name}, MiB", medians("disks", name, unit=MIB), margin=3)
    for client in CLIENTS:
        # Other programs on the machine delay some steps, but a structure that grows delays all.
        fastest = [quantiles(durations(each, client), n=10, method="inclusive")[0] for each in steps]
        yield Figure.of(f"latency of {client}, first decile, ms", fastest, factor=2)
    cost = [1000 * processor_seconds(some) / len(done) for some, done in zip(samples, steps, strict=True)]
    yield Figure.of("processor time of the cluster for each step, ms", cost, factor=1.3)


def lost_tasks(records: Records) -> list[dict]:
    executed = {each["number"] for each in records["executed"]}
    return [each for each in records["accepted"] if each["number"] not in executed]


def expired_keys(keys: list[str]) -> list[str]:
    """Return the keys and pages of the collections that expire."""
    return [key for key in keys if key.lstrip('"').startswith(f"redis:{EXPIRING_PREFIX}")]


def check_load(records: Records, with_levels: bool) -> Iterator[str]:
    if not all(records[kind] for kind in ("sample", "checked", "compared")):
        yield "the run has not reached its last check"
        return
    if with_levels and not all(last_quarters(records, "fault")):
        yield "a quarter of the run had no fault"
    for steps in last_quarters(records, "step") if with_levels else [records["step"]]:
        for client in CLIENTS:
            done, begun = len(durations(steps, client)), sum(each["name"] == client for each in steps)
            if done < STEPS_MIN or 2 * done <= begun:
                yield f"the client {client} has completed only {done} of {begun} steps in a part of the run"


def check_data(records: Records) -> Iterator[str]:
    for each in records["wrong"]:
        yield f"the client {each['name']} got a wrong answer: {each['text']}"
    for each in records["step"]:
        if each["error"] and each["name"] in CLERKS:
            yield f"the client {each['name']} has failed with {each['error']}"
    excuses = [each["at"] for each in records["fault"] if each["name"] in LOSE_A_TASK]
    for task in lost_tasks(records):
        # A frozen listener can deliver a task to a closed connection when it continues.
        near = [at for at in excuses if -FAULT_MARGIN_SECONDS < task["at"] - at < 2 * FAULT_MARGIN_SECONDS]
        if near:
            excuses.remove(near[0])
        else:
            yield f"task {task['number']} of Celery is lost"
    for each in records["compared"]:
        if {*each["verdicts"]} != {"same"}:
            yield f"the comparison of the members of the groups says {each['verdicts']}"
        if left := [key for key in each["keys"] if "visitor" in key]:
            yield f"{len(left)} keys of closed Clerks are left, such as {left[0]}"
        if left := expired_keys(each["keys"]):
            yield f"{len(left)} pages of expired collections are left, such as {left[0]}"


def check_processes(records: Records) -> Iterator[str]:
    seen = {(name, process["pid"]) for each in records["sample"] for name, process in each["processes"].items()}
    for name, count in Counter(name for name, _ in seen if LASTING.fullmatch(name)).items():
        if count > 1:
            yield f"{name} was restarted without a fault"
    for each in records["logged"]:
        if "#error" not in each["line"]:  # that is also the level of a slow disk
            yield f"{each['file']} has an error: {each['line']}"


def judge(records: Records, with_levels: bool = True) -> tuple[list[str], list[str]]:
    """Return the lines of the report, and the problems."""
    lines = [f"{'client':14}{'steps':>8}{'failed':>8}{'median ms':>11}{'99 % ms':>9}{'longest s':>11}"]
    for client in CLIENTS:
        steps = [each for each in records["step"] if each["name"] == client]
        if done := sorted(durations(steps, client)):
            times = f"{median(done):11.1f}{done[len(done) * 99 // 100]:9.0f}{done[-1] / 1000:11.1f}"
            lines.append(f"{client:14}{len(steps):8}{len(steps) - len(done):8}{times}")
    tasks = f"{len(lost_tasks(records))} of {len(records['accepted'])} tasks of Celery were lost"
    lines += ["", f"There were {len(records['fault'])} faults, and {tasks}."]
    lines += [f"The hosts have logged {len(records['logged'])} errors.", ""]
    too_little = [*check_load(records, with_levels)]
    problems = [*check_data(records), *check_processes(records), *too_little]
    if not too_little:
        found = [*figures(records, with_levels)]
        lines += [f"{'quarter':52}{'third':>9}{'fourth':>9}{'limit':>9}", *map(str, found), ""]
        problems += [f"not level: {each.name}" for each in found if each.fourth > each.limit]
    return lines, problems
