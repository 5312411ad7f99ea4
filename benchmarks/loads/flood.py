"""Load beyond the highest throughput: ``python -m benchmarks.loads.flood TASK``.

It puts, or runs another workload, in a closed loop of some callers or at a fixed rate. It prints ``begin`` and ``end``
of the measurement, and finally an OverloadResult as JSON. A refused call is not repeated.
"""

import json
import resource
import sys
from dataclasses import asdict, dataclass, field
from random import Random
from time import perf_counter
from typing import Any

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.task import deferLater

from benchmarks.loads.closed_loop import POLL_SECONDS, cpu_seconds, run
from benchmarks.loads.open_loop import CallLog, OpenLoop
from benchmarks.loads.workloads import Workload
from benchmarks.shared.load_task_and_outcome import Argument
from benchmarks.shared.sample_statistics import percentile
from twisted_kv import Clerk

AFTER_ERROR_SECONDS = 0.05


@dataclass(frozen=True)
class OverloadTask(Argument):
    """The task of one process.

    Attributes:
        callers: of a closed loop; 0: an open loop with ``rate`` puts per second.
        connections: Clerks that share the calls.
        timeout_seconds: of each call.
        warmup_seconds: duration of the same load before the measurement.
        workload: one of ``workloads.WORKLOADS``.
    """

    endpoints: tuple[str, ...]
    callers: int
    rate: float
    connections: int
    timeout_seconds: float
    warmup_seconds: float
    seconds: float
    keys: int
    value_bytes: int
    seed: int
    workload: str = "put"


@dataclass
class OverloadResult:
    """The result of one process.

    Attributes:
        issued, done: number of calls made and answered during the measurement.
        p50_ms, p99_ms: latencies of the answered calls.
        errors: class → number of failed calls, including the warm-up.
        error_p50_ms, error_p99_ms: time until the error.
        retry_after: (minimum, median, maximum) of this field in Overloaded, in seconds.
        rss: highest resident memory of this process in bytes.
        cpu_seconds: CPU time of this process during the measurement.
        late_ms: highest delay caused by the load process itself.
    """

    issued: int = 0
    done: int = 0
    p50_ms: float = 0.0
    p99_ms: float = 0.0
    errors: dict[str, int] = field(default_factory=dict)
    first_errors: dict[str, str] = field(default_factory=dict)
    error_p50_ms: float = 0.0
    error_p99_ms: float = 0.0
    retry_after: list[float] = field(default_factory=list)
    rss: int = 0
    cpu_seconds: float = 0.0
    late_ms: float = 0.0


async def run_overload(reactor: Any, task: OverloadTask) -> str:
    """Run the load; return an OverloadResult as JSON."""
    clerks = [Clerk(list(task.endpoints), reactor) for _ in range(task.connections)]
    rng = Random(task.seed)
    value = "v" * task.value_bytes
    steps = [
        Workload(clerk, rng, task.keys, value, task.timeout_seconds, task.callers).step_of(task.workload)
        for clerk in clerks
    ]
    call_log = CallLog()
    stopped: list[bool] = []
    issued = 0

    def call(number: int, due: float) -> Deferred[Any]:
        nonlocal issued
        issued += 1
        return call_log.record(due, steps[number % len(steps)]())

    def settled() -> bool:
        return issued == len(call_log.latencies_us) + len(call_log.error_latencies_us)

    async def caller(number: int) -> None:
        while not stopped:
            if not await call(number, perf_counter()):
                await deferLater(reactor, AFTER_ERROR_SECONDS)

    open_loop = OpenLoop(reactor, task.rate or 1.0, call)
    loads = [caller(number) for number in range(task.callers)] if task.callers else [open_loop.run()]
    running = [Deferred.fromCoroutine(load) for load in loads]
    await deferLater(reactor, task.warmup_seconds)
    print("begin", flush=True)
    started, used, before = perf_counter(), cpu_seconds(), issued
    await deferLater(reactor, task.seconds)
    ended = perf_counter()
    print("end", flush=True)
    results = OverloadResult(issued=issued - before, cpu_seconds=cpu_seconds() - used)
    stopped.append(True)
    open_loop.stop()
    await DeferredList(running)
    while not settled():
        await deferLater(reactor, POLL_SECONDS)
    for clerk in clerks:
        await clerk.close()
    latencies = call_log.between(started, ended)
    results.done = len(latencies)
    if latencies:
        results.p50_ms, results.p99_ms = (percentile(latencies, percent) / 1000 for percent in (50, 99))
    failed = sorted(call_log.error_latencies_us)
    if failed:
        results.error_p50_ms, results.error_p99_ms = (percentile(failed, percent) / 1000 for percent in (50, 99))
    if call_log.retry_after:
        ranked = sorted(call_log.retry_after)
        results.retry_after = [round(each, 3) for each in (ranked[0], ranked[len(ranked) // 2], ranked[-1])]
    results.errors, results.first_errors = dict(call_log.errors), call_log.first_errors
    results.rss = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    results.late_ms = 1000 * open_loop.late
    return json.dumps(asdict(results))


if __name__ == "__main__":
    run(lambda reactor: run_overload(reactor, OverloadTask.from_argument(sys.argv[1])))
