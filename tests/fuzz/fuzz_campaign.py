"""Feeds inputs to targets, limits their time and memory, and saves failing inputs.

Each target runs in its own process, so its memory can be measured, and a crash is a finding like any other.
"""

import multiprocessing
import os
import resource
import signal
import time
import traceback
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

import msgspec

from tests.fuzz.fuzz_servers import Finding
from tests.fuzz.fuzz_targets import Target

FINDINGS_MAX = 5
GROWTH_BYTES_MAX = 256 << 20
ADDRESS_BYTES_MAX = 8 << 30
SHRINK_FEEDS_MAX = 400
SHRINK_SECONDS_MAX = 30.0

TargetType = type[Target]


@dataclass
class TargetSummary:
    """The results of one target."""

    name: str
    inputs: int = 0
    framed: int = 0
    reasons: Counter[str] = field(default_factory=Counter)
    worst_seconds: float = 0.0
    grown_bytes: int = 0
    seconds: float = 0.0
    findings: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Saved:
    """A failing input, with the inputs that must precede it."""

    target: str
    seed: int
    run_number: int
    text: str
    inputs: list[Any]


def run(
    targets: Mapping[TargetType, int],
    seed: int,
    findings: Path,
    deadline: float,
    log: Callable[[str], None] = lambda line: None,
    separate_processes: bool = True,
    findings_max: int = FINDINGS_MAX,
) -> list[TargetSummary]:
    """Feed inputs to all targets.

    Args:
        targets: target → number of inputs.
        seed: of all random numbers.
        findings: directory for failing inputs; created with the first one.
        deadline: time.monotonic() at which to stop.
        log: called with each line of output.
        separate_processes: run each target in a separate process.
        findings_max: per target; after that the next one starts.
    """
    summaries = []
    for target, count in targets.items():
        run_target = _run_in_subprocess if separate_processes else _campaign
        summary = run_target(target, count, seed, findings, deadline, findings_max)
        summaries.append(summary)
        log(describe(summary))
        for text in summary.findings:
            log(text)
    return summaries


def replay(saved: Saved, target: TargetType) -> str | None:
    """Feed the saved inputs to a new instance; return the finding, or None."""
    return _find_again(target, saved.seed, saved.run_number, saved.inputs)


def read_saved(path: Path) -> Saved:
    """Read a saved finding."""
    return Saved(*msgspec.msgpack.decode(path.read_bytes()))


def describe(summary: TargetSummary) -> str:
    """Return one line with the results of a target."""
    return (
        f"{summary.name:<9} {summary.inputs:>9,} inputs {summary.framed:>9,} framed"
        f" {summary.inputs / max(summary.seconds, 1e-9):>7,.0f}/s  worst {summary.worst_seconds * 1000:6.1f} ms"
        f"  grown {summary.grown_bytes / (1 << 20):5.0f} MiB  findings {len(summary.findings)}"
    )


def _run_in_subprocess(
    target: TargetType, count: int, seed: int, findings: Path, deadline: float, findings_max: int
) -> TargetSummary:
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)

    def run_target() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_BYTES_MAX, ADDRESS_BYTES_MAX))
        sender.send_bytes(
            msgspec.msgpack.encode(vars(_campaign(target, count, seed, findings, deadline, findings_max)))
        )
        os._exit(0)

    process = context.Process(target=run_target)
    process.start()
    sender.close()
    try:
        fields = msgspec.msgpack.decode(receiver.recv_bytes())
    except EOFError:
        process.join()
        return TargetSummary(target.name, findings=[f"{target.name}: the process ended with {process.exitcode}"])
    except KeyboardInterrupt:
        process.terminate()
        process.join()
        raise
    process.join()
    return TargetSummary(**{**fields, "reasons": Counter(fields["reasons"])})


def _campaign(
    target: TargetType, count: int, seed: int, findings: Path, deadline: float, findings_max: int
) -> TargetSummary:
    summary, started, run_number = TargetSummary(target.name), time.thread_time(), 0
    start = 0
    while summary.inputs < count and time.monotonic() < deadline and len(summary.findings) < findings_max:
        _run_target(
            target, min(target.inputs_per_run, count - summary.inputs), seed, run_number, summary, findings, deadline
        )
        run_number += 1
        if run_number == 1:
            start = resident_bytes()
    summary.grown_bytes = max(0, resident_bytes() - start)
    summary.seconds = time.thread_time() - started
    if summary.grown_bytes > GROWTH_BYTES_MAX:
        summary.findings.append(
            f"{target.name}: the process has grown by {summary.grown_bytes >> 20} MiB in {run_number} runs"
        )
    return summary


def _run_target(
    kind: TargetType, count: int, seed: int, run_number: int, summary: TargetSummary, findings: Path, deadline: float
) -> None:
    """Feed one instance until its first finding."""
    random = Random(f"{seed}/{kind.name}/{run_number}")
    target = kind(seed + run_number, run_number)
    history: list[Any] = []
    try:
        for _ in range(count):
            given = target.draw(random)
            history.append(given)
            before, peak = time.thread_time(), _peak_bytes()
            try:
                verdict = target.feed(given)
                seconds = time.thread_time() - before
                _check_cost(kind, seconds, _peak_bytes() - peak)
            except Exception as error:
                summary.inputs += 1
                _save(kind, seed, run_number, history, error, summary, findings)
                return
            summary.inputs += 1
            summary.framed += verdict.framed
            summary.reasons[verdict.reason] += 1
            summary.worst_seconds = max(summary.worst_seconds, seconds)
            if target.exhausted or time.monotonic() > deadline:
                return
        try:
            target.finish()
        except Exception as error:
            _save(kind, seed, run_number, history, error, summary, findings)
    finally:
        target.close()


def _check_cost(kind: TargetType, seconds: float, grown: int) -> None:
    if seconds > kind.seconds_max:
        raise Finding(f"one input took {seconds:.1f} s")
    if grown > kind.bytes_max:
        raise Finding(f"one input took {grown >> 20} MiB")


def _save(
    kind: TargetType,
    seed: int,
    run_number: int,
    history: list[Any],
    error: Exception,
    summary: TargetSummary,
    findings: Path,
) -> None:
    text = error_text(error)
    findings.mkdir(parents=True, exist_ok=True)
    path = findings / f"{kind.name}-{seed}-{run_number}-{len(history)}.bin"
    inputs = history
    _write(path, Saved(kind.name, seed + run_number, run_number, text, inputs))
    inputs = shrink(kind, seed + run_number, run_number, history)
    _write(path, Saved(kind.name, seed + run_number, run_number, text, inputs))
    message = f"{kind.name}: {text}\n  {len(inputs)} inputs, replayed by: python -m tests.fuzz.run --replay {path}"
    summary.findings.append(message)


def _write(path: Path, saved: Saved) -> None:
    fields = [saved.target, saved.seed, saved.run_number, saved.text, saved.inputs]
    path.write_bytes(msgspec.msgpack.encode(fields))


def shrink(kind: TargetType, seed: int, run_number: int, history: Sequence[Any]) -> list[Any]:
    """Return a shorter sequence that fails too: the last input alone if possible, otherwise without unnecessary
    ones."""
    deadline = time.monotonic() + SHRINK_SECONDS_MAX
    inputs = list(history)
    if _find_again(kind, seed, run_number, inputs[-1:]) is not None:
        return _shrink_input(kind, seed, run_number, inputs[-1], deadline)
    size, feeds = len(inputs) // 2, 0
    while size >= 1 and feeds < SHRINK_FEEDS_MAX and time.monotonic() < deadline:
        start = 0
        while start < len(inputs) - 1 and time.monotonic() < deadline:
            shorter = inputs[:start] + inputs[min(start + size, len(inputs) - 1) :]
            feeds += 1
            if _find_again(kind, seed, run_number, shorter) is not None:
                inputs = shorter
            else:
                start += size
        size //= 2
    return inputs


def _shrink_input(kind: TargetType, seed: int, run_number: int, given: Any, deadline: float) -> list[Any]:
    """Remove bytes from an input as long as it still fails."""
    random = Random(0)
    places = [place for place, part in enumerate(given) if type(part) is bytes] if isinstance(given, list) else []
    for place in places:
        for _ in range(SHRINK_FEEDS_MAX):
            if time.monotonic() > deadline:
                break
            data = given[place]
            start = int(random.random() * len(data))
            shorter = data[:start] + data[start + 1 + int(random.random() * max(1, len(data) // 4)) :]
            other = [*given[:place], shorter, *given[place + 1 :]]
            if len(shorter) < len(data) and _find_again(kind, seed, run_number, [other]) is not None:
                given = other
    return [given]


def _find_again(kind: TargetType, seed: int, run_number: int, inputs: Sequence[Any]) -> str | None:
    target = kind(seed, run_number)
    try:
        for given in inputs:
            before, peak = time.thread_time(), _peak_bytes()
            target.feed(given)
            _check_cost(kind, time.thread_time() - before, _peak_bytes() - peak)
        target.finish()
    except Exception as error:
        return error_text(error)
    finally:
        target.close()
    return None


def error_text(error: Exception) -> str:
    """Return the text of a finding, or the traceback of another exception."""
    if isinstance(error, Finding):
        return str(error)
    return "".join(traceback.format_exception(error))[-2000:]


def resident_bytes() -> int:
    """Return the resident memory of this process."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def _peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
