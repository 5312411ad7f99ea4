"""Counts how many simulation runs it takes to find each seeded bug, and shows which checker reports it.

    python -m tests.mutants.hunt election-longer-log-wins --seeds 50
    python -m tests.mutants.hunt --all --jobs 2 --results found.jsonl --table tests/mutants/found.tsv

A mutant is the package with one seeded bug. It is caught when a run of it ends with a violation and the same run of the
unpatched package does not. If the simulation does not find it, the directed test that the bug names must fail. Bugs
that do not apply, packages that cannot be imported and runs that do not end are reported separately. The exit status is
1 if a mutant was not found or could not be tested.

With ``--results``, each verdict is saved at once, and the next call continues there.
"""

import argparse
import importlib.util
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import asdict, dataclass
from itertools import chain, count
from pathlib import Path
from random import Random
from threading import Lock
from typing import Any, Final

from tests.mutants import mutant_table
from tests.mutants.mutant_list import AREAS, HERE, DoesNotApply, Mutant, all_mutants, copy_tree, read_sources

CAUGHT: Final = "caught"
DIRECTED: Final = "directed test"
RUNS_AWAY: Final = "runs away"
SURVIVED: Final = "SURVIVED"
BROKEN: Final = "cannot run"
GOOD: Final = (CAUGHT, DIRECTED, RUNS_AWAY)

QUICK_TIMES: Final = 4
"""``--rotate`` draws from mutants that were caught within 1 / QUICK_TIMES of the given runs."""


@dataclass(frozen=True)
class Verdict:
    """The result for one mutant.

    Attributes:
        verdict: CAUGHT, DIRECTED, RUNS_AWAY, SURVIVED or BROKEN.
        digest: of its changes.
        runs: number of simulation runs; if CAUGHT, the last one found the violation.
        plan, seed: of that run.
        by: the checkers that reported it, the directed test that failed, or the error.
        text: of the first violation.
    """

    name: str
    digest: str
    verdict: str
    runs: int = 0
    plan: str = ""
    seed: int = 0
    by: str = ""
    text: str = ""

    def __str__(self) -> str:
        where = f" after {self.runs} runs (plan {self.plan}, seed {self.seed})" if self.verdict == CAUGHT else ""
        return f"{self.name}: {self.verdict}{where}: {self.by or f'{self.runs} runs'}"


class Hunt:
    """Tests mutants; they share the results of the unpatched package.

    Args:
        folder: an empty directory for copies of the package.
        seeds: number of runs for each mutant.
        plans: use only these, in turn; if empty: those of the mutant, and all others.
        ref: git revision of the package; None: the working tree.
    """

    def __init__(self, folder: Path, seeds: int, plans: Sequence[str], ref: str | None) -> None:
        self._folder = folder
        self._seeds = seeds
        self._plans = tuple(plans)
        self._lock = Lock()
        self._unpatched_runs: dict[tuple[str, int], bool] = {}
        self._unpatched_tests: dict[str, bool] = {}
        self._running: set[subprocess.Popen[str]] = set()
        self._ended = False
        self._unpatched = folder / "unpatched"
        self._unpatched.mkdir()
        copy_tree(self._unpatched, ref)
        self._sources = read_sources(self._unpatched)
        self._known = _plans_of(self._unpatched)
        unknown = [plan for plan in self._plans if plan not in self._known]
        assert not unknown, f"there are no plans {unknown}; there are {self._known}"

    def hunt(self, mutant: Mutant, survived: int = 0) -> Verdict:
        """Simulate a mutant until a violation is found; if none is, run its directed test.

        Args:
            survived: number of earlier runs without a violation.
        """
        if unknown := [plan for plan in mutant.plans if plan not in self._known]:
            return Verdict(mutant.name, mutant.digest, BROKEN, by=f"there is no plan {unknown[0]}")
        try:
            changed = mutant.apply(self._sources)
        except DoesNotApply as error:
            return Verdict(mutant.name, mutant.digest, BROKEN, by=str(error))
        tree = self._copy(mutant.name)
        for file, text in changed.items():
            if any((tree / file).parent.glob(f"{file.stem}.*so")):
                return Verdict(mutant.name, mutant.digest, BROKEN, by=f"{file} is compiled: use a pure build")
            (tree / file).write_text(text)
        verdict = self._simulate(mutant, tree, survived)
        if verdict.verdict == SURVIVED and mutant.test and self._test_finds(mutant.test, tree):
            return Verdict(mutant.name, mutant.digest, DIRECTED, verdict.runs, by=mutant.test)
        return verdict

    def runs_of(self, mutant: Mutant) -> list[tuple[str, int]]:
        """Return (plan, seed) of each run. Every second one uses a plan of the mutant, the others use all in turn.

        Plans with another core are left out.
        """
        core = _core_of(mutant.plans[0])
        others = self._plans or tuple(plan for plan in self._known if _core_of(plan) == core)
        own = self._plans or mutant.plans
        pairs = ((own[place % len(own)], others[place % len(others)]) for place in count())
        return list(zip(chain.from_iterable(pairs), range(1, self._seeds + 1), strict=False))

    def _simulate(self, mutant: Mutant, tree: Path, survived: int) -> Verdict:
        runs = self.runs_of(mutant)
        done = min(survived, len(runs))
        while done < len(runs):
            output, status, errors = self._simulate_runs(tree, runs[done:])
            done += len(output)
            last = output[-1] if output else None
            if last is not None and last["checkers"]:
                plan, seed = last["plan"], last["seed"]
                if self._unpatched_passes(plan, seed):
                    by = ", ".join(last["checkers"])
                    return Verdict(mutant.name, mutant.digest, CAUGHT, done, plan, seed, by, last["text"])
            elif status in (-signal.SIGPROF, -signal.SIGALRM):
                plan, seed = runs[done]
                return Verdict(
                    mutant.name,
                    mutant.digest,
                    RUNS_AWAY,
                    done + 1,
                    plan,
                    seed,
                    f"plan {plan}, seed {seed} does not end",
                )
            elif status != 0:
                return Verdict(mutant.name, mutant.digest, BROKEN, done, by=errors[-300:])
        return Verdict(mutant.name, mutant.digest, SURVIVED, done)

    def _unpatched_passes(self, plan: str, seed: int) -> bool:
        """Return whether the unpatched package passes this run; otherwise a violation does not count."""
        with self._lock:
            if (plan, seed) not in self._unpatched_runs:
                output, status, _ = self._simulate_runs(self._unpatched, [(plan, seed)])
                self._unpatched_runs[plan, seed] = status == 0 and not output[0]["checkers"]
            return self._unpatched_runs[plan, seed]

    def _test_finds(self, test: str, tree: Path) -> bool:
        """Return whether a directed test passes with the unpatched package and fails with the mutant."""
        with self._lock:
            if test not in self._unpatched_tests:
                self._unpatched_tests[test] = self._test(self._unpatched, test) == 0
        return self._unpatched_tests[test] and self._test(tree, test) == 1

    def end(self) -> None:
        """Kill all processes, and start no more."""
        self._ended = True
        for process in list(self._running):
            process.kill()

    def _simulate_runs(self, tree: Path, runs: Sequence[tuple[str, int]]) -> tuple[list[dict[str, Any]], int, str]:
        """Simulate runs in another process; return their results, its exit status and its errors."""
        status, output, errors = self._run([str(HERE / "mutant_runs.py"), str(tree)], tree, json.dumps(runs))
        return [json.loads(line) for line in output.splitlines() if line.endswith("}")], status, errors.strip()

    def _test(self, tree: Path, test: str) -> int:
        """Return 0 if the test passed, 1 if it failed, and another number if it was not run."""
        status, output, _ = self._run(["-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", test], tree)
        counted = "passed" if status == 0 else "failed"
        return status if re.search(rf"\d+ {counted}", output) else -1

    def _run(self, arguments: Sequence[str], tree: Path, given: str = "") -> tuple[int, str, str]:
        if self._ended:
            return -signal.SIGKILL, "", ""
        pipe = subprocess.PIPE
        with subprocess.Popen(
            [sys.executable, *arguments],
            env=_environment(tree),
            cwd=tree,
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
            text=True,
        ) as process:
            self._running.add(process)
            output, errors = process.communicate(given)
            self._running.discard(process)
        return process.returncode, output, errors

    def _copy(self, name: str) -> Path:
        """Copy the first copy: the working tree may change meanwhile."""
        return Path(shutil.copytree(self._unpatched, self._folder / name))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command; ``--help`` lists its options."""
    options = _options().parse_args(arguments)
    for module in ("pytest", "twisted_kv"):
        if importlib.util.find_spec(module) is None:
            raise SystemExit(f"{sys.executable} has no {module}: pip install -e '.[test]', and use that environment")
    mutants = _chosen(options)
    known = recorded(options.results) if options.results and not options.repeat else {}
    verdicts = [known[mutant.digest] for mutant in mutants if is_done(known.get(mutant.digest), options.seeds)]
    left = {
        mutant: known[mutant.digest].runs if mutant.digest in known else 0
        for mutant in mutants
        if not is_done(known.get(mutant.digest), options.seeds)
    }
    _say(f"{len(mutants)} mutants, {len(left)} of them to be tested, {options.seeds} runs for each")
    try:
        for verdict in _tested(left, options):
            verdicts.append(verdict)
            _say(str(verdict))
            if options.results:
                with options.results.open("a") as file:
                    file.write(line_of(verdict))
    except KeyboardInterrupt:
        _say("stopped; the results so far are above")
    return _conclude(mutants, verdicts, options.table, options.seeds)


def _conclude(mutants: Sequence[Mutant], verdicts: Sequence[Verdict], table: Path | None, seeds: int) -> int:
    figures = {verdict: sum(found.verdict == verdict for found in verdicts) for verdict in (*GOOD, SURVIVED, BROKEN)}
    _say(
        f"{len(verdicts)} mutants: " + ", ".join(f"{number} {verdict}" for verdict, number in figures.items() if number)
    )
    for found in verdicts:
        if found.verdict not in GOOD:
            _say(f"  {found}")
            _say(f"  repeat: python -m tests.mutants.hunt {found.name} --seeds {seeds} --repeat")
    if table is not None:
        names = [mutant.name for mutant in all_mutants()]
        mutant_table.write(table, names, {found.name: asdict(found) for found in verdicts})
    return 0 if len(verdicts) == len(mutants) and all(found.verdict in GOOD for found in verdicts) else 1


def rotated(number: int, seeds: int, seed: int) -> list[Mutant]:
    """Draw mutants that were found quickly according to found.tsv; ``seed`` chooses which."""
    quick = [mutant for mutant in all_mutants() if 0 < mutant_table.runs(mutant.name) * QUICK_TIMES <= seeds]
    if not quick:
        raise SystemExit(f"{mutant_table.TABLE.name} has no quick mutants: run --all with --table first")
    return sorted(Random(seed).sample(quick, min(number, len(quick))), key=lambda mutant: mutant.name)


def is_done(verdict: Verdict | None, seeds: int) -> bool:
    """Return whether no more runs are needed."""
    return verdict is not None and (verdict.verdict in (CAUGHT, RUNS_AWAY) or verdict.runs >= seeds)


def _tested(mutants: Mapping[Mutant, int], options: argparse.Namespace) -> Iterator[Verdict]:
    if not mutants:
        return
    with tempfile.TemporaryDirectory(prefix="mutants-") as folder:
        hunt = Hunt(
            Path(folder), options.seeds, [] if options.plans == "auto" else options.plans.split(","), options.ref
        )
        pool = ThreadPoolExecutor(options.jobs)
        try:
            for done in as_completed([pool.submit(hunt.hunt, *known) for known in mutants.items()]):
                yield done.result()
        finally:
            hunt.end()
            pool.shutdown(cancel_futures=True)


def _chosen(options: argparse.Namespace) -> list[Mutant]:
    if options.rotate:
        seed = options.rotation if options.rotation is not None else int(time.time()) // 86_400
        _say(f"{options.rotate} quick mutants, drawn by --rotation {seed}")
        return rotated(options.rotate, options.seeds, seed)
    mutants = all_mutants()
    if options.all:
        return mutants
    names = {mutant.name for mutant in mutants}
    unknown = [name for name in options.names if name not in names]
    if unknown or not (options.names or options.area):
        raise SystemExit(f"there is no mutant {unknown[0]}" if unknown else "give NAME, --area, --rotate or --all")
    return [mutant for mutant in mutants if mutant.name in options.names or mutant.area == options.area]


def line_of(verdict: Verdict) -> str:
    """Return a verdict as a line of the results."""
    return json.dumps(asdict(verdict)) + "\n"


def recorded(path: Path) -> dict[str, Verdict]:
    """Return digest of a mutant → its last verdict."""
    lines = path.read_text().splitlines() if path.exists() else []
    verdicts = [Verdict(**json.loads(line)) for line in lines]
    return {verdict.digest: verdict for verdict in verdicts}


def _core_of(plan: str) -> str:
    """Return the core of a plan; "" means Raft."""
    return plan.partition("/")[2]


def _plans_of(tree: Path) -> tuple[str, ...]:
    output = subprocess.run(
        [
            sys.executable,
            "-c",
            "from twisted_kv.simulation.runner.many_runs import PLANS\n"
            "print(*PLANS, *(f'{plan}/paxos' for plan in PLANS))",
        ],
        env=_environment(tree),
        cwd=tree,
        check=True,
        capture_output=True,
        text=True,
    )
    return tuple(output.stdout.split())


def _environment(tree: Path) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": "1"}


def _options() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description="Count how many simulation runs it takes to find each seeded bug.")
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--area", choices=AREAS)
    parser.add_argument("--all", action="store_true")
    parser.add_argument("--rotate", type=int, metavar="K", help="K mutants that are found quickly, drawn by --rotation")
    parser.add_argument("--rotation", type=int, metavar="SEED", help="seed of --rotate (default: the day)")
    parser.add_argument("--seeds", type=int, default=1000, help="runs for each mutant (1000)")
    parser.add_argument("--plans", default="auto", help="names, with commas; auto: those of the mutant and all others")
    parser.add_argument("--jobs", type=int, default=1, help="mutants tested at once (1)")
    parser.add_argument("--ref", help="git revision of the package (default: the working tree)")
    parser.add_argument("--results", type=Path, help="a file for the verdicts; the next call continues there")
    parser.add_argument("--repeat", action="store_true", help="test mutants again that are in the results")
    parser.add_argument("--table", type=Path, help="update this table (tests/mutants/found.tsv)")
    return parser


def _say(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):  # a shell ignores them for programs in the background
        signal.signal(number, signal.default_int_handler)
    sys.exit(main())
