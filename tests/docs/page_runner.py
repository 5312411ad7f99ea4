"""Runs the shell commands of a page: all blocks in one bash, unchanged except for the ports.

Ports 7000 to 7999 are replaced by free ones.
"""

import atexit
import os
import random
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
PORT = re.compile(r"\b7(\d{3})\b")
MARK = "\x1e"
SECONDS_MAX = 900
AS_ON_A_TERMINAL = """
twisted-kv() {
    command twisted-kv "$@" || return
    case " $* " in *" get "*) echo ;; esac
}
"""
"""``get`` ends its output with a newline only on a terminal, as the pages show it; here the output is a file."""


def shell_blocks(page: str) -> list[tuple[str, str]]:
    """Return (commands, output shown below them) for every shell block."""
    return re.findall(r"^```sh\n(.*?)^```$\n(?:```text\n(.*?)^```$)?", page, re.DOTALL | re.MULTILINE)


def with_free_ports(page: str) -> str:
    """Return the page with all its ports shifted by the same number, so that all of them are free.

    They are reserved until this process ends, so no other program can take one before a server listens on it.
    """
    wanted = sorted({int(port) for port in PORT.findall(page)})
    bases = random.Random(os.getpid()).sample(range(10_000, 31_000), 1_000)
    base = next(base for base in bases if reserve([base + port for port in wanted]))
    return PORT.sub(lambda found: str(base + int(found[1])), page)


def reserve(ports: list[int]) -> bool:
    """Reserve these ports of loopback until this process ends. Return False, and reserve none, if one is in use.

    A socket that is bound but does not listen keeps the port from programs that do not set SO_REUSEADDR, and from those
    that let the kernel choose one. Servers of Twisted set SO_REUSEADDR, so they can listen there once this socket has
    set it too. It is set after ``bind``, or two processes could reserve the same port.
    """
    with ExitStack() as sockets:
        for port in ports:
            reserved = sockets.enter_context(socket.socket())
            try:
                reserved.bind(("127.0.0.1", port))
            except OSError:
                return False
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        atexit.register(sockets.pop_all().close)
    return True


@contextmanager
def working_directory(path: Path) -> Iterator[Path]:
    """Create an empty directory, with an empty home beside it. At the end, kill the servers that were started in it."""
    (path / "home").mkdir()
    directory = path / "work"
    directory.mkdir()
    try:
        yield directory
    finally:
        for file in directory.glob("run/*.pid"):
            # The server may be ending, and its id may belong to another process since it ended.
            with suppress(OSError):
                pid = int(file.read_text())
                if Path(f"/proc/{pid}/cwd").resolve() == directory.resolve():
                    os.kill(pid, signal.SIGKILL)


def run_blocks(blocks: Sequence[str], directory: Path) -> list[str]:
    """Run blocks of commands in one shell; return the output of each.

    Fails if a command fails, or if they take too long.
    """
    script = directory.parent / "script"
    script.write_text(AS_ON_A_TERMINAL + "".join(f"{block}echo -n {MARK}\n" for block in blocks))
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    with open(directory.parent / "printed", "wb") as printed, suppress(subprocess.TimeoutExpired):
        subprocess.run(
            ["bash", "-euo", "pipefail", script],
            cwd=directory,
            env={"PATH": path, "HOME": str(directory.parent / "home"), "LC_ALL": "C.UTF-8"},
            stdin=subprocess.DEVNULL,
            stdout=printed,
            stderr=subprocess.STDOUT,
            timeout=SECONDS_MAX,
            check=False,
        )
    *outputs, rest = (directory.parent / "printed").read_text().split(MARK)
    assert len(outputs) == len(blocks), f"{blocks[len(outputs)]}\nfailed or took too long, and printed\n{rest}"
    return outputs
