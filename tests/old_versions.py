"""Older versions of the package, from the history of the repository."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
FIRST_RELEASE, LEVEL_4, LEVEL_5 = "1e0e027", "dca04edc", "1417fce0"
"""Commits whose directories are converted: with data of format 1, and of format 2 up to feature level 4 and 5."""
FORMAT_3 = "c818954e"
"""From this commit on, servers are upgraded one at a time."""
LEVEL_1 = "087eefe5"
"""The last commit with feature level 1."""
LEVEL_2 = "6e1a331e"
"""Version 0.2.0."""


def extract(commit: str, path: Path) -> Path:
    """Write the package of a commit into a directory, for PYTHONPATH; skip the test if there is no such commit."""
    command = ["git", "archive", commit, "twisted_kv", "twisted"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs commit {commit} in the history of this checkout")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extraction_filter = getattr(tarfile, "tar_filter", None)  # Python 3.11.2 has none
        tar.extractall(path)
    return path
