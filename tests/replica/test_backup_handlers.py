"""Snapshots of a group for a backup: they contain every write that was acknowledged before the request."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.task import Clock

from tests.replica.replica_fakes import InlineDisk
from tests.support.handler_context import context_of
from tests.support.row_helpers import write_rows
from twisted_kv.consensus.types import NotLeader, Role, SoftState
from twisted_kv.errors import Overloaded
from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.handlers.backup_handlers import BACKUP_SECONDS_MAX, BackupHandlers
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.replica.log.snapshots import Snapshots
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done
from twisted_kv.state_machine.revisions import RAISE_REVISIONS, RaiseRevisions
from twisted_kv.state_machine.rows import Row
from twisted_kv.storage.directory import ReplicaDirectory, open_directory
from twisted_kv.storage.errors import Damaged
from twisted_kv.transport.peer_messages import ROWS_REQUEST, RowsRequest
from twisted_kv.transport.protocol import (
    ADM_CUT,
    ADM_REVISIONS,
    ADM_ROWS,
    ANSWERS,
    CUT_REQUEST,
    Busy,
    Cut,
    CutRequest,
    CutRows,
    ErrorAnswer,
    NotLeading,
    WrongServer,
)


class Group:
    """Fake replica and checkpoints."""

    def __init__(self, directory: ReplicaDirectory) -> None:
        self.directory = directory
        self.applied = 1
        self.soft_state = SoftState(Role.LEADER, 1, 1)
        self.reads: list[Deferred[Any]] = []
        self.refuses: Exception | None = None
        self.full = False

    def read(self, query: Any) -> Deferred[Any]:
        if self.refuses is not None:
            raise self.refuses
        self.reads.append(Deferred())
        return self.reads[-1]

    async def write_up_to(self, index: int) -> None:
        if self.full:
            raise SaveRefused("disk full")
        checkpoint = self.directory.data.checkpoint()
        write_rows(checkpoint, [Row(0, 1, "key", f"k{number:04}", "2 2 1\n" + "v" * 50) for number in range(index)])
        checkpoint.commit(index, 1)


@pytest.fixture
def env(tmp_path: Path) -> Iterator[tuple[Group, BackupHandlers, Clock]]:
    directory = open_directory(str(tmp_path / "d"), synchronous="OFF", ballast_bytes=0)
    group, clock = Group(directory), Clock()
    snapshots = Snapshots(7, directory.data, InlineDisk(), clock, BACKUP_SECONDS_MAX)
    replica: Any = group
    handlers = BackupHandlers(context_of(lambda: replica, node=2), lambda: replica, snapshots)
    yield group, handlers, clock
    handlers.stop()
    directory.close()
    assert clock.getDelayedCalls() == []


def decoded(answer: Deferred[bytes]) -> Any:
    return ANSWERS.decode(answer.result)  # type: ignore[arg-type]


def request_snapshot(handlers: BackupHandlers, gid: int = 7) -> Deferred[bytes]:
    return handlers.handlers[ADM_CUT](CUT_REQUEST.encode(CutRequest(gid)))


@pytest.mark.parametrize("in_batches", [False, True])
def test_a_snapshot_contains_all_that_was_committed_when_it_was_requested(env: Any, in_batches: bool) -> None:
    group, handlers, _ = env
    answer = request_snapshot(handlers)
    assert not answer.called
    group.applied = 300
    group.reads[0].callback(())
    snapshot = decoded(answer)
    assert (type(snapshot), snapshot.node, snapshot.index, snapshot.term) == (Cut, 2, 300, 1)
    rows: list[Row] = []
    while True:
        after = rows[-1].key if rows else None
        request = RowsRequest(7, snapshot.snapshot, after, 1000, reads_batches=in_batches)
        answer = decoded(handlers.handlers[ADM_ROWS](ROWS_REQUEST.encode(request)))
        assert (type(answer), answer.index, answer.term) == (CutRows, 300, 1)
        rows += [row for batch in answer.batches for row in batch.rows()] if in_batches else answer.rows
        if answer.last:
            break
    assert [(row.name, row.value) for row in rows] == [(f"k{number:04}", "v" * 50) for number in range(300)]


def test_a_snapshot_expires(env: Any) -> None:
    group, handlers, clock = env
    answer = request_snapshot(handlers)
    group.reads[0].callback(())
    clock.advance(BACKUP_SECONDS_MAX)
    late = ROWS_REQUEST.encode(RowsRequest(7, decoded(answer).snapshot, None, 1000))
    assert decoded(handlers.handlers[ADM_ROWS](late)).snapshot == 0


def test_only_a_leader_makes_snapshots(env: Any) -> None:
    group, handlers, _ = env
    answer = request_snapshot(handlers)
    group.soft_state = SoftState(Role.FOLLOWER, 2, 3)
    group.reads[0].errback(ReadAbandoned(3))
    assert decoded(answer) == NotLeading(2, 3)
    group.refuses = NotLeader(3)
    assert decoded(request_snapshot(handlers)) == NotLeading(2, 3)


def test_a_full_disk_or_a_stopping_replica_is_busy(env: Any) -> None:
    group, handlers, _ = env
    group.full = True
    answer = request_snapshot(handlers)
    group.reads[0].callback(())
    assert isinstance(decoded(answer), Busy)

    async def stops(index: int) -> None:
        raise Overloaded("this replica stops", 1.0)

    group.write_up_to = stops
    answer = request_snapshot(handlers)
    group.reads[1].callback(())
    assert decoded(answer) == Busy(2, 1.0)


def test_invalid_requests_are_rejected(env: Any) -> None:
    _, handlers, _ = env
    for answer in (
        handlers.handlers[ADM_CUT](b"nonsense"),
        handlers.handlers[ADM_ROWS](b"nonsense"),
        handlers.handlers[ADM_ROWS](ROWS_REQUEST.encode(RowsRequest(7, 0, None, 1000))),
    ):
        assert isinstance(decoded(answer), ErrorAnswer)
    assert decoded(request_snapshot(handlers, gid=8)) == WrongServer(2, 7, 8)
    assert decoded(handlers.handlers[ADM_ROWS](ROWS_REQUEST.encode(RowsRequest(8, 1, None, 1000)))).snapshot == 0


def test_busy_until_the_group_has_formed() -> None:
    handlers = BackupHandlers(context_of(lambda: None, node=2), lambda: None, Snapshots(7, None, InlineDisk(), Clock()))  # type: ignore[arg-type]
    assert isinstance(decoded(request_snapshot(handlers)), Busy)


def test_a_damaged_data_file_is_reported(env: Any) -> None:
    """The caller can then ask another member."""
    group, handlers, _ = env

    class DamagedSnapshot:
        index, term = 1, 1

        def batches(self, after: Any, bytes_max: int) -> Any:
            raise Damaged("data.sqlite3 is damaged")

        def close(self) -> None: ...

    handlers._snapshots._data_store = type("Store", (), {"snapshot": lambda self: DamagedSnapshot()})()
    group.write_up_to = lambda index: ensureDeferred(_nothing())
    answer = request_snapshot(handlers)
    group.reads[0].callback(())
    answer = decoded(
        handlers.handlers[ADM_ROWS](ROWS_REQUEST.encode(RowsRequest(7, decoded(answer).snapshot, None, 1000)))
    )
    assert isinstance(answer, ErrorAnswer) and "damaged" in answer.text


def test_the_revisions_are_raised_by_the_leader(env: Any) -> None:
    group, handlers, _ = env
    submitted: list[Any] = []

    def submit(command: bytes, *_: Any) -> Deferred[Any]:
        submitted.append(GROUP_COMMANDS.decode(command))
        return succeed(Done([0, 3]))

    group.submit, group.is_leader = submit, True
    raising = RaiseRevisions(77)
    assert decoded(handlers.handlers[ADM_REVISIONS](RAISE_REVISIONS.encode(raising))) == Done([0, 3])
    assert isinstance(decoded(handlers.handlers[ADM_REVISIONS](RAISE_REVISIONS.encode(RaiseRevisions(0)))), ErrorAnswer)
    assert submitted == [raising]


async def _nothing() -> None: ...
