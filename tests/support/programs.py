"""Starts a module of ``tests`` in another process, with the same twisted_kv as this process or with an older one."""

import os
import sys
from pathlib import Path

import twisted_kv

ROOT = Path(__file__).resolve().parents[2]
TESTED = Path(twisted_kv.__file__).resolve().parents[1]
"""The folder that contains the package under test: ROOT, or site-packages if a wheel is installed."""


def python_path(package: Path = TESTED) -> str:
    """Return a PYTHONPATH with which twisted_kv comes from the folder ``package``, and ``tests`` from ROOT."""
    return f"{package}{os.pathsep}{ROOT}"


def python(*arguments: object, package: Path = TESTED) -> list[str]:
    """Return a command such as ``python -m tests.chaos.run``, which imports nothing from its working directory."""
    return ["env", f"PYTHONPATH={python_path(package)}", "PYTHONSAFEPATH=1", sys.executable, *map(str, arguments)]
