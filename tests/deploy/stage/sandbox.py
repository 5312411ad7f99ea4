"""Commands and a network inside the namespaces of isolate.sh."""

import os
import shlex
import subprocess
import sys
from functools import cache
from pathlib import Path

assert "DEPLOY_CGROUPS" in os.environ, "these checks change the network and mounts: run them with `.ci/run deploy`"

FILES = Path(os.environ["DEPLOY_FILES"])
RUN = Path("/run")


def bash(script: str) -> list[str]:
    return ["bash", "-euo", "pipefail", "-c", script]


def run(script: str) -> str:
    """Run commands in the clone, and return their standard output. All of them must succeed."""
    ended = subprocess.run(
        bash(script), cwd=FILES / "clone", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, check=False
    )
    sys.stdout.write(ended.stdout)
    assert ended.returncode == 0, script
    return ended.stdout


def in_background(name: str, script: str) -> str:
    """Return a command that starts a script, with its process ID in /run/NAME.pid and its output in /run/NAME.log."""
    return f"{shlex.join(bash(script))} </dev/null >>/run/{name}.log 2>&1 & echo $! >/run/{name}.pid"


def log_of(name: str) -> str:
    return (RUN / f"{name}.log").read_text(errors="replace")


def check_log(log: str) -> None:
    assert "twistd" in log, "this is not a server's log"
    problems = ("plugin cache", "Traceback", "Permission denied", "not permitted", "Read-only file system")
    assert not [line for line in log.splitlines() if any(problem in line for problem in problems)]


@cache
def _switch() -> str:
    run("ip link add switch up type bridge; echo 127.0.0.1 localhost >/run/hosts")
    return "switch"


def connect(name: str, number: int) -> Path:
    """Return a new network namespace with the address 10.0.0.NUMBER, and add its name to /run/hosts."""
    run(f"""
        ip netns add {name}
        ip link add cable{number} up master {_switch()} type veth peer name eth0 netns {name}
        ip -n {name} address add 10.0.0.{number}/24 dev eth0
        ip -n {name} link set eth0 up
        ip -n {name} link set lo up
        echo 10.0.0.{number} {name} >>/run/hosts
    """)
    return RUN / "netns" / name
