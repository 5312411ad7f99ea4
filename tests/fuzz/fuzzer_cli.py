"""The command line of the fuzzer."""

import argparse
import json
import random
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from tests.fuzz.fuzz_banana import Banana
from tests.fuzz.fuzz_campaign import TargetSummary, TargetType, read_saved, replay, run
from tests.fuzz.fuzz_chunked_bodies import Parts
from tests.fuzz.fuzz_codec import Codecs
from tests.fuzz.fuzz_files import Files
from tests.fuzz.fuzz_flood import flood
from tests.fuzz.fuzz_grpc import Grpc
from tests.fuzz.fuzz_guided import guided, is_installed
from tests.fuzz.fuzz_kv_command import CommandLine
from tests.fuzz.fuzz_port import Port
from tests.fuzz.fuzz_redis import Redis
from tests.fuzz.fuzz_servers import Finding
from tests.fuzz.fuzz_unauthenticated_clients import Gate

TARGETS: tuple[TargetType, ...] = (Banana, Codecs, Parts, Files, CommandLine, Port, Gate, Grpc, Redis)
BY_NAME = {target.name: target for target in TARGETS}


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command. Return 0 if nothing was found, 1 after a finding, 130 after Ctrl-C."""
    options = _parser().parse_args(argv)
    if options.replay is not None:
        return _replay(options.replay)
    _print(f"seed {options.seed}")
    if options.guided:
        return _guided(options)
    if options.flood:
        return _flood(options.flood)
    deadline = time.monotonic() + 60 * options.minutes
    try:
        summaries = run(shares(options.inputs, options.target), options.seed, options.findings, deadline, _print)
    except KeyboardInterrupt:
        _print("interrupted")
        return 130
    _print(summary(summaries))
    if options.record is not None:
        _record(options.record, options.seed, summaries)
    return int(any(each.findings for each in summaries))


def shares(inputs: int, names: Sequence[str] = ()) -> dict[TargetType, int]:
    """Return target → number of inputs, for the selected targets or all."""
    selected = [BY_NAME[name] for name in names] or list(TARGETS)
    total = sum(target.share for target in selected)
    return {target: max(1, round(inputs * target.share / total)) for target in selected}


def summary(summaries: Sequence[TargetSummary]) -> str:
    """Return a summary of all targets."""
    inputs, framed = sum(each.inputs for each in summaries), sum(each.framed for each in summaries)
    findings = sum(len(each.findings) for each in summaries)
    lines = [f"{inputs:,} inputs, {framed:,} of them passed framing, {findings} findings"]
    for each in summaries:
        reasons = ", ".join(f"{reason} {count:,}" for reason, count in each.reasons.most_common(12))
        lines.append(f"{each.name}: {reasons}")
    return "\n".join(lines)


def _guided(options: argparse.Namespace) -> int:
    if not is_installed():
        _print("atheris is not installed; see tests/fuzz/README.md")
        return 2
    kinds = [BY_NAME[name] for name in options.target or ("banana", "codec")]
    statuses = [guided(kind, options.inputs // len(kinds), options.seed, options.findings.absolute()) for kind in kinds]
    for kind, status in zip(kinds, statuses, strict=True):
        _print(f"{kind.name}: {'nothing found' if status == 0 else f'finding, status {status}'}")
    return int(any(statuses))


def _flood(connections: int) -> int:
    with tempfile.TemporaryDirectory() as directory:
        try:
            flood(Path(directory), connections, _print)
        except Finding as finding:
            _print(f"flood: {finding}")
            return 1
        except KeyboardInterrupt:
            _print("interrupted")
            return 130
    return 0


def _replay(path: Path) -> int:
    try:
        saved = read_saved(path)
    except (OSError, ValueError, KeyError) as error:
        raise SystemExit(f"{path} is not a saved finding: {error}") from None
    _print(f"{saved.target}: {len(saved.inputs)} inputs; original finding: {saved.text}")
    text = replay(saved, BY_NAME[saved.target])
    _print("now: " + (text or "no finding"))
    return int(text is not None)


def _record(path: Path, seed: int, summaries: Sequence[TargetSummary]) -> None:
    with path.open("a", encoding="utf-8") as file:
        for each in summaries:
            fields = {
                "seed": seed,
                "target": each.name,
                "inputs": each.inputs,
                "framed": each.framed,
                "worst_ms": round(each.worst_seconds * 1000, 1),
                "grown_mib": each.grown_bytes >> 20,
                "cpu_seconds": round(each.seconds, 1),
                "findings": each.findings,
                "reasons": dict(each.reasons.most_common()),
            }
            file.write(json.dumps(fields) + "\n")


def _print(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz.run", description=__doc__)
    parser.add_argument("--inputs", type=int, default=100_000, help="number of inputs for all targets together")
    parser.add_argument(
        "--target", action="append", default=[], choices=sorted(BY_NAME), help="only this target; repeatable"
    )
    parser.add_argument("--seed", type=int, default=random.SystemRandom().getrandbits(32))
    parser.add_argument("--minutes", type=float, default=24 * 60.0, help="time limit")
    parser.add_argument("--record", type=Path, metavar="FILE", help="append the results as JSON lines")
    parser.add_argument("--findings", type=Path, default=Path("fuzz-findings"), metavar="DIR")
    parser.add_argument("--guided", action="store_true", help="banana and codec, guided by coverage (atheris)")
    parser.add_argument(
        "--flood", type=int, default=0, metavar="N", help="flood a server with N connections of each kind; nothing else"
    )
    parser.add_argument("--replay", type=Path, metavar="FILE", help="repeat a saved finding")
    return parser
