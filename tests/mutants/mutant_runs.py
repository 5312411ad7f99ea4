"""Simulates runs of one copy of the package, until one of them finds a violation.

``hunt.py`` starts it with the copy in PYTHONPATH, and sends the runs as JSON. It prints one JSON line for each run. A
run with too much processor time ends the process with SIGPROF, one that takes too long with SIGALRM.
"""

import json
import signal
import sys
from typing import Final

CPU_SECONDS_MAX: Final = 60.0
WALL_SECONDS_MAX: Final = 1200.0


def main(tree: str, runs: list[tuple[str, int]]) -> int:
    """Simulate the runs, one by one.

    Args:
        tree: the copy; the package must come from there.
        runs: (plan, seed).
    Returns:
        exit status.
    """
    from twisted_kv.simulation.runner import many_runs

    assert many_runs.__file__.startswith(f"{tree}/"), f"{many_runs.__file__} is not in {tree}"
    many_runs.discard_logs()
    for plan, seed in runs:
        signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_MAX)
        signal.setitimer(signal.ITIMER_REAL, WALL_SECONDS_MAX)
        report = many_runs.run_seed(seed, many_runs.plan_of(plan, seed))
        checkers = list(dict.fromkeys(violation.checker for violation in report.violations))
        text = report.violations[0].text if report.violations else ""
        sys.stdout.write(json.dumps({"plan": plan, "seed": seed, "checkers": checkers, "text": text[:2000]}) + "\n")
        sys.stdout.flush()
        if checkers:
            break
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], json.load(sys.stdin)))
