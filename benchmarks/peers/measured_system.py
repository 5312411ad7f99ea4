"""The interface of a measured system."""

import subprocess
import sys
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar

from benchmarks.shared.child_processes import Children
from benchmarks.shared.comparison_rows import Row
from benchmarks.shared.load_task_and_outcome import Task


class Missing(Exception):
    """The system is not installed; the text says what to install."""


class Peer(ABC):
    """A system under load.

    Attributes:
        name: on the command line and in files.
        title: in tables.
        guarantee: what an acknowledgement means, in a few words.
        stores_values: whether values can be read; other systems are not filled.
    """

    name: ClassVar[str]
    title: ClassVar[str]
    guarantee: ClassVar[str]
    stores_values: ClassVar[bool] = True

    @abstractmethod
    def prepare(self, directory: Path) -> str:
        """Find or build everything that is needed.

        Args:
            directory: for build results.

        Returns:
            the versions of the system.

        Raises:
            Missing: something is not installed.
        """

    @abstractmethod
    def start(self, children: Children, directory: Path) -> None:
        """Start its servers, without waiting for them. With the same directory, they continue with their data.

        Raises:
            Failed: a process could not be started.
        """

    def initialize(self, children: Children) -> None:
        """Called once after the first start."""
        return

    @abstractmethod
    def load(self, task: Task) -> list[str]:
        """Return the command of a load process."""

    @abstractmethod
    def endpoints(self) -> tuple[str, ...]:
        """Return the endpoints of its servers, in the form that its load needs."""

    def unsupported(self, row: Row) -> str | None:
        """Return why a row does not apply, or None."""
        return None


class Replicated(Peer):
    """A system of several servers with one leader.

    Attributes:
        elections: after how long a member begins an election if it does not hear its leader.
    """

    elections: ClassVar[str] = ""

    @abstractmethod
    def commands(self, directory: Path) -> dict[str, list[str]]:
        """Return name of a process → its command. With the same directory, a server continues with its data."""

    @abstractmethod
    def leader(self) -> str:
        """Return the process name of the leader.

        Raises:
            Failed: there is none.
        """

    def follower(self) -> str:
        """Return the process name of a server that does not lead. Raises Failed."""
        leader = self.leader()
        return next(name for name in self.commands(Path()) if name != leader)

    def start(self, children: Children, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        for name, command in self.commands(directory).items():
            children.start(name, command)


def python(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module with this interpreter."""
    return [sys.executable, "-m", module, *arguments]


def first_line(command: list[str]) -> str:
    """Return the first line of a program's output, which is its version."""
    ended = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    lines = (ended.stdout or ended.stderr).splitlines()
    return lines[0].strip() if lines else "?"
