"""The table of releases, and their packages from the history of the repository."""

import io
import subprocess
import tarfile
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.programs import ROOT


class Release(NamedTuple):
    """A commit whose data later versions must open.

    Attributes:
        data_format: directories of an older format than the present one are converted.
        level: its last feature level. The levels began again with format 3.
        has_hosts: whether it has the service kv-host.
    """

    commit: str
    data_format: int
    level: int
    has_hosts: bool = False


RELEASES = (
    Release("1e0e027", data_format=1, level=0),
    Release("dca04edc", data_format=2, level=4),
    Release("1417fce0", data_format=2, level=5),
    Release("c818954e", data_format=3, level=0),
    Release("087eefe5", data_format=3, level=1, has_hosts=True),
    Release("6e1a331e", data_format=3, level=2, has_hosts=True),  # version 0.2.0
    Release("ca0f87fe", data_format=3, level=3, has_hosts=True),
    Release("7cdf58a9", data_format=3, level=3, has_hosts=True),  # version 0.3.0
    Release("faf125e4", data_format=3, level=4, has_hosts=True),  # version 0.4.0
    Release("27922103", data_format=3, level=5, has_hosts=True),  # version 0.5.0
)
FIRST_RELEASE, LEVEL_4, LEVEL_5, FORMAT_3, LEVEL_1, LEVEL_2 = (release.commit for release in RELEASES[:6])


def extract(commit: str, path: Path) -> Path:
    """Write the package of a commit into a directory, for PYTHONPATH; skip the test if there is no such commit."""
    command = ["git", "archive", commit, "twisted_kv", "twisted"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs commit {commit} in the history of this checkout")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(path, filter="tar")
    return path
