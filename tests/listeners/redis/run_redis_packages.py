"""Runs a typical use of each of 22 packages, with its defaults, in database 0 of a cluster of two groups.

    python -m tests.listeners.redis.run_redis_packages               all programs in packages/; needs pip and npm
    python -m tests.listeners.redis.run_redis_packages celery rq     some of them
    python -m tests.listeners.redis.run_redis_packages --original    against redis-server from PATH

Without ``node``, the programs in JavaScript are left out.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from twisted.internet.defer import ensureDeferred
from twisted.internet.task import react
from twisted.internet.threads import deferToThread

from tests.listeners.redis.run_redis_suites import Cluster, Original, flush, report
from twisted_kv.operations.admin.local_cluster import free_ports

PACKAGES = Path(__file__).resolve().parent / "packages"
PROGRAMS = {path.stem.removeprefix("use_"): path.name for path in sorted(PACKAGES.glob("use_*"))}
PROGRAM_SECONDS = 180.0


def install(directory: Path, with_javascript: bool) -> Path:
    """Copy the programs into a directory, and install their packages there; return the interpreter."""
    shutil.copytree(PACKAGES, directory, dirs_exist_ok=True)
    python = directory / "venv" / "bin" / "python"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / "venv"], check=True)
    pip = [sys.executable, "-m", "pip", "-q", "--python", python]
    subprocess.run([*pip, "install", "--no-compile", "-r", directory / "requirements.txt"], check=True)
    if with_javascript:
        subprocess.run(["npm", "install", "--silent", "--ignore-scripts", "--no-audit"], cwd=directory, check=True)
    return python


def environment(port: int) -> dict[str, str]:
    """Return the variables of a program. It needs nothing of this project, and is faster with compiled files."""
    unwanted = ("PYTHONPATH", "PYTHONDONTWRITEBYTECODE")
    return {name: value for name, value in os.environ.items() if name not in unwanted} | {"REDIS_PORT": str(port)}


def run_program(python: Path, directory: Path, name: str, port: int) -> bool:
    flush(port)
    began, command = time.monotonic(), ["node" if PROGRAMS[name].endswith(".mjs") else python, PROGRAMS[name]]
    try:
        ended = subprocess.run(
            command, cwd=directory, env=environment(port), capture_output=True, text=True, timeout=PROGRAM_SECONDS
        )
        failure = f"\n{(ended.stdout + ended.stderr)[-2000:]}" if ended.returncode else ""
    except subprocess.TimeoutExpired:
        failure = "\nit has not ended"
    report(f"{name}: {'FAILED' if failure else 'ok'}, {time.monotonic() - began:.0f} s{failure}")
    return not failure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help=f"of {', '.join(PROGRAMS)} (default: all)")
    parser.add_argument("--packages", type=Path, help="directory for the packages (default: a temporary one)")
    parser.add_argument("--original", action="store_true", help="run the programs against Redis")
    options = parser.parse_args()
    if unknown := {*options.names} - PROGRAMS.keys():
        parser.error(f"there is no program for {', '.join(unknown)}")
    names = options.names or [name for name, file in PROGRAMS.items() if file.endswith(".py") or shutil.which("node")]

    async def run(reactor: Any) -> None:
        with tempfile.TemporaryDirectory(prefix="twisted-kv-packages-") as folder:
            directory = (options.packages or Path(folder) / "packages").resolve()
            python = install(directory, any(PROGRAMS[name].endswith(".mjs") for name in names))
            [port] = free_ports(1)
            servers = (Original if options.original else Cluster)(reactor, Path(folder), port)
            try:
                await servers.start()
                passed = [await deferToThread(run_program, python, directory, name, port) for name in names]
            finally:
                await servers.stop()
        report(f"{sum(passed)} of {len(passed)} have passed; {len(PROGRAMS) - len(passed)} were left out")
        if not all(passed):
            raise SystemExit(1)

    react(lambda reactor: ensureDeferred(run(reactor)))


if __name__ == "__main__":
    main()
