"""Runs one production Member in simulated time, with marked stores.

Requests go through the member's handlers or directly into the log. They are repeated until settled, and a marker is
written for each request and each answer.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from tests.crash_points.crash_boot import GID, EmptyNetwork
from tests.crash_points.crash_recording import Recorder
from tests.crash_points.crash_workloads import MarkedDirectory, NoProgress
from twisted_kv._version import __version__
from twisted_kv.common.codec import Codec
from twisted_kv.consensus.raft.messages import (
    MESSAGES,
)
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.controller_handlers import ControllerHandlers
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.replica.log.pending import LeadershipLost
from twisted_kv.replica.member import Member, Service
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.tasks.reconciler import Tasks
from twisted_kv.state_machine.commands import GROUP_COMMANDS, RaiseLevel
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.storage.disk_executor import DirectDisk
from twisted_kv.transport.protocol import (
    ANSWERS,
    Busy,
    NotLeading,
    Unsettled,
)

SHARDS: Final = 4
TICK_SECONDS: Final = 0.01
TIMEOUT_SECONDS: Final = 6.0
"""In simulated time; a member with a full disk retries every half second."""


class Stopped(Exception):
    """The member has stopped by itself; the cause is its error."""


async def _never_done(task: Any) -> None:
    await Deferred()


class NoTasks(Tasks):
    """The tasks of a leader begin, but do nothing: the workloads submit these commands themselves."""

    work: Mapping[type, Callable[[Any], Any]] = defaultdict(lambda: _never_done)


class MemberDriver:
    """Runs one member.

    Args:
        kind: "group" or "controller".
        log_bytes_max: as the option of the servers.
        network: an INetwork with the other members.
        size: number of members.
    """

    def __init__(
        self,
        recorder: Recorder,
        path: str,
        kind: Any,
        log_bytes_max: int = -1,
        network: EmptyNetwork | None = None,
        size: int = 1,
    ) -> None:
        self.recorder = recorder
        self.clock = Clock()
        self.failure: Failure | None = None
        self.machine: Any = GroupMachine(GID) if kind == "group" else ControllerMachine()
        self.submitted = 0
        peers = {node: f"e{node}" for node in range(1, size + 1)}
        directory = MarkedDirectory(recorder, path)
        try:
            parts = MemberParts(
                kind=kind,
                gid=GID if kind == "group" else 0,
                node=1,
                peers=peers,
                directory=directory,
                log_disk=DirectDisk(),
                data_disk=DirectDisk(),
                read_disk=DirectDisk(),
                network=network or EmptyNetwork(),
                clock=self.clock,
                random=Random(1),
                make_core=lambda me, voters, restored, applied: RaftNode(
                    me, voters, restored, Random(1), applied=applied
                ),
                codec=MESSAGES,
                consensus="raft",
                machine=self.machine,
                log_bytes_max=log_bytes_max,
            )
            self.member = Member(parts, partial(self._service, kind, peers), self._failed)
        except BaseException:
            directory.close()
            raise
        self.member.start().addErrback(self._failed)

    def _service(self, kind: str, peers: Mapping[int, str], context: HandlerContext) -> Service:
        if kind == "group":
            handlers = GroupHandlers(context, self.machine, {}).handlers
        else:
            handlers = ControllerHandlers(context, peers, EmptyNetwork(), float).handlers
        return Service(handlers, lambda replica: NoTasks())

    def _failed(self, failure: Failure) -> None:
        self.failure = self.failure or failure

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Let time pass until a condition is true.

        Raises:
            Stopped: the member has stopped by itself.
            NoProgress: it takes too long.
        """
        waited = 0.0
        while not condition():
            if self.failure is not None:
                raise Stopped from self.failure.value
            if waited > TIMEOUT_SECONDS:
                raise NoProgress
            self.clock.advance(TICK_SECONDS)
            waited += TICK_SECONDS

    def wait_for_leadership(self) -> None:
        self.wait_until(lambda: self.member.replica is not None and self.member.replica.is_leader)

    def request(self, verb: str, *commands: Any, codec: Codec[Any] = GROUP_COMMANDS) -> list[Any]:
        """Send commands to a handler, all in one turn. They are repeated with the same ids until settled.

        Returns:
            the answers.
        """
        bodies = [codec.encode(command) for command in commands]
        return self._repeat_until_settled(
            bodies, lambda body: self.member.handlers[verb](body).addCallback(ANSWERS.decode)
        )

    def submit(self, *commands: Any, codec: Codec[Any] = GROUP_COMMANDS) -> None:
        """Append commands to the log one after the other, as the reconciler does."""
        for command in commands:
            self._repeat_until_settled([codec.encode(command)], self._submit_to_log)

    def raise_level(self) -> None:
        """Do the work of the member's LevelRaiser, whose command would be missing from the markers."""
        body = GROUP_COMMANDS.encode(RaiseLevel(FEATURE_LEVEL, __version__))
        self._repeat_until_settled([body], partial(self._submit_to_log, is_raise=True))

    def _submit_to_log(self, body: bytes, is_raise: bool = False) -> Deferred[Any]:
        replica = self.member.replica
        assert replica is not None
        return (replica.submit_raise if is_raise else replica.submit)(body).addErrback(self._on_submit_error)

    def _on_submit_error(self, failure: Any) -> Unsettled:
        if failure.check(LeadershipLost) is None:
            failure.raiseException()
        return Unsettled(1, 0)

    def _repeat_until_settled(self, bodies: Sequence[bytes], send: Callable[[bytes], Deferred[Any]]) -> list[Any]:
        while True:
            self.wait_for_leadership()
            answers: dict[int, Any] = {}
            for number, body in enumerate(bodies):
                self.recorder.mark("submitted", body)
                self.submitted += 1
                send(body).addCallbacks(self._on_answer, self._failed, callbackArgs=(self.submitted, answers, number))
            self.wait_until(lambda answers=answers: len(answers) == len(bodies))  # type: ignore[misc]
            kinds = {type(answer) for answer in answers.values()} & {NotLeading, Busy, Unsettled}
            if not kinds:
                return [answers[number] for number in range(len(bodies))]
            assert len(kinds) == 1, "all commands of one turn have the same outcome"
            if Unsettled not in kinds:  # they never entered the log
                self.recorder.mark("withdrawn", len(bodies))
                self.submitted -= len(bodies)
                self.clock.advance(TICK_SECONDS)  # a controller that has just begun to lead waits for the groups

    def _on_answer(self, answer: Any, place: int, answers: dict[int, Any], number: int) -> None:
        if not isinstance(answer, NotLeading | Busy | Unsettled):
            self.recorder.mark("answered", place)
        answers[number] = answer

    def close(self) -> None:
        """Stop the member normally."""
        done = self.member.stop()
        self.wait_until(lambda: bool(done.called))
