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
        version: its number in NEWS.md, or "" for a development build.
    """

    commit: str
    data_format: int
    level: int
    has_hosts: bool = False
    version: str = ""

    @property
    def has_queues(self) -> bool:
        return (self.data_format, self.level) >= (2, 5)


RELEASES = (
    Release("1e0e027", data_format=1, level=0, version="0.1.0"),
    Release("dca04edc", data_format=2, level=4),
    Release("1417fce0", data_format=2, level=5),
    Release("c818954e", data_format=3, level=0),
    Release("087eefe5", data_format=3, level=1, has_hosts=True),
    Release("6e1a331e", data_format=3, level=2, has_hosts=True, version="0.2.0"),
    Release("ca0f87fe", data_format=3, level=3, has_hosts=True),
    Release("7cdf58a9", data_format=3, level=3, has_hosts=True, version="0.3.0"),
    Release("faf125e4", data_format=3, level=4, has_hosts=True, version="0.4.0"),
    Release("27922103", data_format=3, level=5, has_hosts=True, version="0.5.0"),
)
FIRST_RELEASE, LEVEL_4, LEVEL_5 = (release.commit for release in RELEASES[:3])
RELEASE_OF = {release.commit: release for release in RELEASES}
LATEST = RELEASES[-1]
"""The only release whose programs and running servers work together with this version."""


class Archive(NamedTuple):
    """The stored data of a release, in tests/upgrades/archives.

    Attributes:
        first: the release that created the cluster. If that is an older one, member 3 of each group died before the
            upgrade to ``release``, and has held its group at the old feature level.
    """

    release: Release
    first: Release
    controller_consensus: str

    @property
    def is_held(self) -> bool:
        return self.first != self.release

    @property
    def level(self) -> int:
        """The feature level of its groups, as counted since format 3."""
        return self.first.level if self.first.data_format == 3 else 0

    @property
    def has_transactions(self) -> bool:
        """Whether it has transactions across groups."""
        return self.level >= 1

    @property
    def has_collections(self) -> bool:
        """Whether it has Redis collections and consumer groups."""
        return self.level >= 2


ARCHIVES = {
    **{each.commit: Archive(each, each, ("raft", "paxos")[number % 2]) for number, each in enumerate(RELEASES)},
    "27922103-held-at-0": Archive(RELEASE_OF["27922103"], RELEASE_OF["dca04edc"], "paxos"),
    "27922103-held-at-4": Archive(RELEASE_OF["27922103"], RELEASE_OF["faf125e4"], "raft"),
}


def extract(commit: str, path: Path) -> Path:
    """Write the package of a commit into a directory, for PYTHONPATH; skip the test if there is no such commit."""
    command = ["git", "archive", commit, "twisted_kv", "twisted"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"needs commit {commit} in the history of this checkout")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(path, filter="tar")
    return path
