"""Starts a whole member on a directory after a simulated crash, with the factory of the production server.

The member must start without errors and load the rows of its data file. If it is alone in its group, it must become
leader and apply all entries of its log. After it stops, nothing may be missing from the files. The network is empty,
the clock is simulated, the random numbers are fixed, and a leader gets no tasks and keeps its feature level.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any, Final, Literal, NamedTuple
from unittest.mock import patch

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.logger import LogLevel, formatEvent, globalLogPublisher
from twisted.python.failure import Failure

from tests.crash_points.crash_expected_contents import Data, Log
from twisted_kv.common.constants import TICK_SECONDS
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import NotSent
from twisted_kv.replica.member import Member
from twisted_kv.replica.tasks.level_raiser import LevelRaiser
from twisted_kv.server import factory
from twisted_kv.settings.server_settings import Settings
from twisted_kv.state_machine.configuration import Configuration
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.storage.directory import open_directory
from twisted_kv.transport.protocol import ANSWERS, CTL_QUERY

GID: Final = 7
TIMEOUT_SECONDS: Final = 6.0
"""In simulated time; a single member becomes leader after one election timeout."""


class MemberConfig(NamedTuple):
    """The member to which a directory belongs."""

    kind: Literal["controller", "group"]
    size: int = 1

    def machine(self) -> Any:
        """Return its state machine, empty."""
        return GroupMachine(GID) if self.gid else ControllerMachine()

    @property
    def gid(self) -> int:
        return GID if self.kind == "group" else 0

    @property
    def peers(self) -> Mapping[int, str]:
        """Node → endpoint of all members of its group."""
        return {node: f"e{node}" for node in range(1, self.size + 1)}


class DirectoryState(NamedTuple):
    """The contents of a directory after it was opened.

    Attributes:
        rows: digest of the state machine with the rows.
        applied: digest with all entries of the log as well; only for a single member.
    """

    log: Log
    data: Data
    rows: int
    applied: int | None


def boot(path: str, member_config: MemberConfig, directory_state: DirectoryState) -> str:
    """Start a member on a directory, wait until it leads if it is alone, stop it, and check the files.

    Returns:
        what is wrong, or "".
    """
    clock = Clock()
    failures: list[str] = []
    with (
        _collect_errors(failures),
        patch.object(factory, "fresh_random", lambda: Random(1)),
        patch.object(LevelRaiser, "start"),
    ):
        try:
            member = _assemble(path, member_config, clock, failures)
        except StartRefused as error:
            return f"refused by a member: {error}"
        except Exception as error:
            return f"assembling a member raised {error!r}"
        member.start().addErrback(lambda failure: failures.append(failure.getErrorMessage()))
        clock.advance(0)  # reads the rows; a single member may already become leader
        problem = _check_member(member, member_config, clock, directory_state, failures)
        stopped = member.stop()
        _wait_until(clock, lambda: bool(stopped.called))
        if not stopped.called:
            return "a member started on it does not stop"
    if failures:
        return f"a member started on it logged an error: {failures[0]}"
    return problem or _check_files(path, directory_state)


class _IdleMachine:
    """A state machine whose leader has no tasks. It remembers the digest of the rows that were loaded.

    A wrapper, because the methods of compiled objects cannot be replaced.
    """

    def __init__(self, machine: Any) -> None:
        self._machine = machine
        self.digest_of_rows = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._machine, name)

    def tasks(self) -> tuple[()]:
        return ()

    def take_changes(self) -> Any:
        self.digest_of_rows = self._machine.digest()
        return self._machine.take_changes()


def _assemble(path: str, member_config: MemberConfig, clock: Clock, failures: list[str]) -> Member:
    settings = Settings(
        member_config.kind, Path(path), "", 1, member_config.peers, ("c1",), member_config.gid, log_bytes_max=-1
    )
    assemble = factory.make_group_member if member_config.kind == "group" else factory.make_controller
    network: Any = _WithController()
    with (
        patch.object(factory, "GroupMachine", lambda *args: _IdleMachine(GroupMachine(*args))),
        patch.object(factory, "ControllerMachine", lambda *args: _IdleMachine(ControllerMachine(*args))),
    ):
        return assemble(settings, clock, network, lambda failure: failures.append(_first_line(failure)))


def _check_member(
    member: Member, member_config: MemberConfig, clock: Clock, directory_state: DirectoryState, failures: list[str]
) -> str:
    log, data = directory_state.log, directory_state.data
    machine: Any = member.machine
    if machine.digest_of_rows != directory_state.rows:
        return "a member started on it has other rows"
    if member_config.size > 1:
        formed = dict(log.identity).get("formed") == "yes"
        _wait_until(clock, lambda: not formed or member.replica is not None)  # a group asks the controllers first
        if (member.replica is not None) != formed:
            return f"a member started on it {'has' if member.replica else 'has not'} formed its group; stored: {formed}"
        status = member.status()
        if formed and (status.term, status.applied) != (log.term, data.at):
            return f"a member started on it is at {status}, its files at term {log.term} and index {data.at}"
        return ""
    last = max([data.at, *(entry[0] for entry in log.entries)])
    _wait_until(clock, lambda: bool(failures) or (member.replica is not None and member.replica.applied > last))
    if member.replica is None or not member.replica.is_leader or member.replica.applied <= last:
        return f"a single member started on it does not become leader: {member.status()}"
    return "" if machine.digest() == directory_state.applied else "a member that leads has not applied its log"


def _check_files(path: str, directory_state: DirectoryState) -> str:
    """Check the files after the member has stopped: it wrote no checkpoint, so everything is still there, plus new
    entries."""
    log, data = directory_state.log, directory_state.data
    directory = open_directory(path, ballast_bytes=0)
    try:
        restored, position = directory.log.restore(), directory.data.position()
        found_log = Log.found(restored, directory.log.identity().items())
    finally:
        directory.close()
    entries = found_log.entries[: len(log.entries)] == log.entries and found_log.boundary == log.boundary
    promises = found_log.term > log.term or (found_log.term == log.term and log.vote in (0, found_log.vote))
    if not (entries and promises and position == (data.at, data.term)):
        return "data is missing after a member was started on it and stopped"
    return ""


def _wait_until(clock: Clock, condition: Any) -> None:
    waited = 0.0
    while not condition() and waited < TIMEOUT_SECONDS:
        clock.advance(TICK_SECONDS)
        waited += TICK_SECONDS


@contextmanager
def _collect_errors(failures: list[str]) -> Iterator[None]:
    """Collect the errors that are logged."""

    def observe(event: Any) -> None:
        if event["log_level"] >= LogLevel.error:
            failures.append(formatEvent(event))

    globalLogPublisher.addObserver(observe)  # type: ignore[arg-type]
    try:
        yield
    finally:
        globalLogPublisher.removeObserver(observe)  # type: ignore[arg-type]


class EmptyNetwork:
    """A network without other servers."""

    def send(self, endpoint: str, verb: str, body: bytes) -> None:
        pass

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        return fail(NotSent("no server listens"))

    def watch(self, endpoint: str, lost: object) -> None:
        """There are no connections."""

    def close(self) -> Deferred[None]:
        return succeed(None)


class _WithController(EmptyNetwork):
    """A restarted group waits for a controller. This one has no report."""

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        if verb == CTL_QUERY:
            return succeed(ANSWERS.encode(ConfigurationAnswer("C", Configuration(), "")))
        return super().call(endpoint, verb, body, timeout, *limit)


def _first_line(failure: Failure) -> str:
    return failure.getErrorMessage().split("\n")[0]
