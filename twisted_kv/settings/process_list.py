"""Removes secrets from this process's command line, which all users of the machine can read."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

_ARGUMENTS_FIELD: Final = 48
"""The field of /proc/self/stat that has the address of the arguments, followed by their end (proc_pid_stat(5))."""


def hide_argument(secret: str) -> None:
    """Overwrite a text with asterisks wherever the process list shows it. ``sys.argv`` is a copy, and stays unchanged.

    This works only on Linux, and cannot change the command line of a parent process such as sudo.
    """
    with suppress(OSError, ValueError), open("/proc/self/mem", "r+b", buffering=0) as memory:
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()  # from the third one
        start, end = map(int, fields[_ARGUMENTS_FIELD - 3 :][:2])
        arguments, hidden = os.pread(memory.fileno(), end - start, start), os.fsencode(secret)
        os.pwrite(memory.fileno(), arguments.replace(hidden, b"*" * len(hidden)), start)
