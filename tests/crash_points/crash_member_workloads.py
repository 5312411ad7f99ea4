"""The workloads with a whole member: replica, core, state machine, checkpoints, and the production disk.

A single member gets requests through its handlers and commands in its log. A follower of three gets messages from a
simulated leader; its answers are acknowledgments. The state after a crash must be that after some number of commands:
at least the answered ones, at most the submitted ones.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final
from unittest.mock import patch

from twisted.internet.defer import Deferred, succeed

from tests.crash_points.crash_boot import GID, EmptyNetwork, MemberConfig
from tests.crash_points.crash_expected_contents import entry_summary
from tests.crash_points.crash_member_driver import SHARDS, TICK_SECONDS, TIMEOUT_SECONDS, MemberDriver
from tests.crash_points.crash_recording import Recorder
from tests.crash_points.crash_workloads import NoProgress, Workload, filler_bytes, keys
from tests.support.row_helpers import runs_of
from twisted_kv.consensus.raft.messages import (
    MESSAGES,
    Append,
    AppendAck,
    Heartbeat,
    SnapshotOffer,
    VoteAnswer,
    VoteRequest,
)
from twisted_kv.consensus.types import Entry
from twisted_kv.replica.tasks.level_raiser import LevelRaiser
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Configure, Open, Operation, Write
from twisted_kv.state_machine.configuration import Configuration, empty_configuration, next_configuration, shard_of
from twisted_kv.state_machine.configuration import GroupEntry as Listed
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import (
    CONTROLLER_COMMANDS,
    AdminCommand,
    Change,
    Claim,
    CreateCluster,
    Join,
    Leave,
    Move,
    OpenAdminSession,
    Readdress,
)
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.records import make_record
from twisted_kv.state_machine.move_commands import Drop, Freeze, Install
from twisted_kv.state_machine.rows import Batch, Cursor, Row
from twisted_kv.state_machine.runs import encode_batch
from twisted_kv.transport.peer_messages import HELLO, ROWS_ANSWER, ROWS_REQUEST, STEP, Hello, PeerStep, RowsAnswer
from twisted_kv.transport.protocol import (
    CTL_CHANGE,
    CTL_CLAIM,
    CTL_ENROLL,
    KV_OPEN,
    KV_WRITE,
    PEER_HELLO,
    PEER_ROWS,
    PEER_STEP,
)

_LOG_BYTES_MAX: Final = 3_000


# ── single group member ─────────────────────────────────────────────────────────────────────────────


def _all_shards_owned(num: int = 1) -> Configuration:
    return next_configuration(empty_configuration(SHARDS), (Listed(GID, num, ("e1",)),), (GID,) * SHARDS)


class Client:
    """A client with a session in each shard, which numbers its operations."""

    def __init__(self, driver: MemberDriver, shards: Sequence[int] = range(SHARDS)) -> None:
        self._driver = driver
        self._count = 0
        (answer,) = driver.request(KV_OPEN, Open(tuple(shards), bytes(16)))
        self._numbers = {shard: outcome.value for shard, outcome in zip(shards, answer.outcomes, strict=True)}

    def operation(self, verb: Any, key: str, value: Any = None) -> Operation:
        self._count += 1
        session = self._numbers[shard_of(key, SHARDS)]
        return Operation(verb, key, value, session, self._count, max(1, self._count - 5))

    def write(self, *operations: Operation) -> None:
        """Send all operations in one request."""
        self._driver.request(KV_WRITE, Write(operations))

    def write_each(self, *operations: Operation) -> None:
        """Send one request per operation, all in one turn."""
        self._driver.request(KV_WRITE, *(Write((operation,)) for operation in operations))


def group_puts(driver: MemberDriver) -> None:
    driver.submit(Configure("C", _all_shards_owned(), True))
    client = Client(driver)
    make = client.operation
    client.write(make("p", "a", "1"), make("p", "b", b"\0\1"), make("a", "a", "2"))
    repeated = make("a", "a", "3")
    client.write(repeated)
    client.write(repeated)
    client.write_each(*(make("p", f"k{number}", f"v{number}") for number in range(6)))
    client.write(make("h", "a", "x"), make("d", "b"))
    client.write_each(make("d", "k1"), make("a", "k2", "more"), make("h", "k3", "y"))


def group_checkpoints(driver: MemberDriver) -> None:
    driver.submit(Configure("C", _all_shards_owned(), True))
    client = Client(driver)
    for number in range(14):
        value = filler_bytes(f"{number}", 700).decode()
        client.write_each(*(client.operation("p", f"k{(number + place) % 9}", value) for place in range(2)))


def group_migration(driver: MemberDriver) -> None:
    """Shards are pulled in chunks, frozen, dropped and parked, and return."""
    own_entry, other = Listed(GID, 1, ("e1",)), Listed(8, 1, ("f1",))
    first = next_configuration(empty_configuration(SHARDS), (own_entry, other), (GID, GID, 8, 8))
    second = next_configuration(first, (own_entry, other), (GID, 8, GID, 8))
    third = next_configuration(second, (own_entry, other), (8, 8, GID, GID))
    driver.submit(Configure("C", first, True))
    client = Client(driver, (0, 1))
    client.write(*(client.operation("p", key, "v") for key in _keys_of((0, 1), 12)))
    driver.submit(Configure("C", second, True))
    keys = _keys_of((2,), 9)
    for number in range(3):
        [run] = encode_batch(Batch(2, 1, "key", dict.fromkeys(keys[3 * number : 3 * number + 3], "1 1 1\ntheirs")), 0)
        cursor = Cursor(("key", run.last), number == 2, 0)
        driver.submit(Install(2, 2, number, (run,), cursor, number == 2, number == 2, 100))
    driver.submit(Freeze(1, 1))
    driver.submit(Drop(1, 1))
    client.write(client.operation("p", _keys_of((0,), 1)[0], "still here"))
    driver.submit(Configure("C", third, True))
    driver.submit(Drop(0, 1))
    driver.submit(Freeze(0, 1))
    driver.submit(Drop(0, 1))


def _keys_of(shards: Sequence[int], count: int) -> list[str]:
    found = (f"k{number}" for number in range(10_000))
    matching = (key for key in found if shard_of(key, SHARDS) in shards)
    return sorted(next(matching) for _ in range(count))


# ── single controller ───────────────────────────────────────────────────────────────────────────────


def controller(driver: MemberDriver) -> None:
    def ask(verb: str, *commands: Any) -> list[Any]:
        return driver.request(verb, *commands, codec=CONTROLLER_COMMANDS)

    driver.submit(CreateCluster("c" * 32, SHARDS, 1 << 20), codec=CONTROLLER_COMMANDS)
    (opened,) = ask(CTL_ENROLL, OpenAdminSession(bytes(16)))
    session = opened.outcomes[0].value
    changes: list[Change] = [
        Join(((1, ("a",)), (2, ("b",)))),
        Move(0, 2),
        Join(((3, ("c1", "c2")),)),
        Leave((1,)),
        Readdress(2, ("b2",)),
        Leave((2, 3)),
        Join(((4, ("d",)),)),
    ]
    commands = [AdminCommand(session, number, number, change) for number, change in enumerate(changes, 1)]
    ask(CTL_CHANGE, commands[0])
    ask(CTL_CLAIM, Claim(1, 1, "g" * 32))
    ask(CTL_CHANGE, commands[1], commands[2])
    ask(CTL_CHANGE, commands[2])  # a retry
    for command in commands[3:]:
        ask(CTL_CHANGE, command)
    ask(CTL_CLAIM, Claim(4, 7, "h" * 32))


# ── follower ────────────────────────────────────────────────────────────────────────────────────────


class Leader(EmptyNetwork):
    """Simulates nodes 2 and 3: they form a group with the member, request its vote, and lead it.

    Votes and acknowledgments of the member are marked when they are sent.
    """

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._entries: dict[int, Entry] = {}
        self._voters: tuple[tuple[int, str], ...] = ()
        self._incarnation = ""
        self.rows: Sequence[Row] = ()
        self.position = (0, 0)
        self.received: list[Any] = []

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        """Answer requests for formation, and for rows in two chunks."""
        if verb == PEER_HELLO:
            hello = HELLO.decode(body)
            node = int(endpoint[1:])
            self._incarnation = hello.incarnation
            self._voters = ((1, hello.incarnation), (2, "b" * 32), (3, "c" * 32))
            sender = ("group", GID, node, self._voters[node - 1][1], "raft")
            has_group = hello.membership is not None
            answer = (
                Hello(*sender, "member", hello.membership) if has_group else Hello(*sender, "waiting", None, (1, 2, 3))
            )
            return succeed(HELLO.encode(answer))
        assert verb == PEER_ROWS
        runs = runs_of(self.rows)
        half = runs[ROWS_REQUEST.decode(body).first_run :][: len(runs) // 2 + 1]
        return succeed(ROWS_ANSWER.encode(RowsAnswer(1, *self.position, not half, half)))

    def send(self, endpoint: str, verb: str, body: bytes) -> None:
        """Mark the votes and acknowledgments that the member sends."""
        for message in MESSAGES.decode(STEP.decode(body).body):
            self.received.append(message)
            if isinstance(message, VoteAnswer) and message.granted:
                self._recorder.mark("voted", message.term, message.to)
            elif isinstance(message, AppendAck):
                held = [entry for index, entry in sorted(self._entries.items()) if index <= message.index]
                self._recorder.mark("acked", [entry_summary(entry) for entry in held])

    def step(self, driver: MemberDriver, message: Any) -> Any:
        """Send one message; return the member's answer."""
        sender = message.sender
        self.received.clear()
        incarnation = dict(self._voters)[sender]
        step = PeerStep(GID, sender, 0, incarnation, 1, MESSAGES.encode((message,)), FEATURE_LEVEL)
        driver.member.handlers[PEER_STEP](STEP.encode(step))
        driver.wait_until(lambda: bool(self.received))
        return self.received[-1]

    def vote(self, driver: MemberDriver, sender: int, term: int) -> None:
        """Request a vote, with a log that is long enough."""
        self._retry(driver, VoteRequest(sender, 1, term, 1_000, term, True), VoteAnswer)

    def append(
        self, driver: MemberDriver, sender: int, term: int, prev: tuple[int, int], *entries: Entry, commit: int
    ) -> None:
        """Send entries until they are acknowledged."""
        for entry in entries:
            known = self._entries.get(entry.index)
            if known is not None and known.term != entry.term:
                self._recorder.mark("overwritten", entry.index)
                self._entries = {index: kept for index, kept in self._entries.items() if index < entry.index}
            self._entries[entry.index] = entry
        self._retry(driver, Append(sender, 1, term, *prev, commit, entries), AppendAck)

    def install(
        self, driver: MemberDriver, sender: int, term: int, position: tuple[int, int], rows: Sequence[Row]
    ) -> None:
        """Offer a snapshot at a position until the member has installed it."""
        self.position, self.rows = position, sorted(rows, key=lambda row: row.key)
        self._recorder.mark("overwritten", 0)
        self._entries.clear()
        self._retry(driver, SnapshotOffer(sender, 1, term, *position), AppendAck)

    def _retry(self, driver: MemberDriver, message: Any, answer: type) -> None:
        waited = 0
        while not isinstance(self.step(driver, message), answer):
            driver.clock.advance(TICK_SECONDS)
            waited += 1
            if waited > TIMEOUT_SECONDS / TICK_SECONDS:
                raise NoProgress


def _batch(first: int, count: int, term: int) -> tuple[Entry, ...]:
    own_entry = GROUP_COMMANDS.encode(Configure("C", _all_shards_owned(), True))
    return tuple(Entry(index, term, (own_entry,) if index % 2 else ()) for index in range(first, first + count))


def follower(driver: MemberDriver, leader: Leader) -> None:
    """Votes, appends, truncated conflicts, and a checkpoint in between."""
    leader.vote(driver, 2, 1)
    leader.append(driver, 2, 1, (0, 0), *_batch(1, 3, 1), commit=0)
    leader.append(driver, 2, 1, (3, 1), *_batch(4, 5, 1), commit=3)
    leader.vote(driver, 3, 2)
    leader.append(driver, 3, 2, (5, 1), *_batch(6, 2, 2), commit=5)
    leader.append(driver, 3, 4, (7, 2), *_batch(8, 4, 4), commit=7)
    leader.append(driver, 2, 5, (9, 4), *_batch(10, 3, 5), commit=12)
    leader.append(driver, 2, 5, (12, 5), *_batch(13, 6, 5), commit=18)
    leader.step(driver, Heartbeat(2, 1, 5, 18, 1))
    leader.vote(driver, 3, 6)


def follower_installs(driver: MemberDriver, leader: Leader) -> None:
    """The follower is so far behind that it gets a snapshot, twice, with entries after it."""
    machine = GroupMachine(GID)
    machine.apply(1, GROUP_COMMANDS.encode(Configure("C", _all_shards_owned(), True)))
    rows = [
        Row(shard, num, space, name, value) for (shard, num, space, name), value in machine.take_changes().rows.items()
    ]
    leader.append(driver, 2, 1, (0, 0), *_batch(1, 3, 1), commit=2)
    leader.install(driver, 2, 2, (20, 2), rows)
    leader.append(driver, 2, 2, (20, 2), *_batch(21, 3, 2), commit=21)
    records = [Row(0, 1, "key", row.name, make_record(row.value, 1, 1, 1)) for row in keys(0, 20, "x")]
    leader.install(driver, 3, 4, (40, 3), [*rows, *records])
    leader.append(driver, 3, 4, (40, 3), *_batch(41, 2, 4), commit=41)
    leader.vote(driver, 2, 5)


def _single_member_process(
    script: Callable[[MemberDriver], None], kind: str, log_bytes_max: int = -1
) -> Callable[[Recorder, str], None]:
    def process(recorder: Recorder, path: str) -> None:
        with patch.object(LevelRaiser, "start"):
            driver = MemberDriver(recorder, path, kind, log_bytes_max)
            driver.raise_level()
            script(driver)
            driver.close()

    return process


def _follower_process(
    script: Callable[[MemberDriver, Leader], None], log_bytes_max: int = -1
) -> Callable[[Recorder, str], None]:
    def process(recorder: Recorder, path: str) -> None:
        leader = Leader(recorder)
        driver = MemberDriver(recorder, path, "group", log_bytes_max, leader, size=3)
        driver.wait_until(lambda: driver.member.replica is not None)
        script(driver, leader)
        driver.close()

    return process


def _new_group_machine() -> GroupMachine:
    return GroupMachine(GID)


_SINGLE_MEMBER: Final = MemberConfig("group")
_MEMBER_OF_THREE: Final = MemberConfig("group", 3)

MEMBERS: Final = (
    Workload("group-puts", [_single_member_process(group_puts, "group")], _new_group_machine, _SINGLE_MEMBER),
    Workload(
        "group-checkpoints",
        [_single_member_process(group_checkpoints, "group", _LOG_BYTES_MAX)],
        _new_group_machine,
        _SINGLE_MEMBER,
    ),
    Workload(
        "group-migration",
        [_single_member_process(group_migration, "group", _LOG_BYTES_MAX)],
        _new_group_machine,
        _SINGLE_MEMBER,
    ),
    Workload(
        "controller",
        [_single_member_process(controller, "controller", 1_000)],
        ControllerMachine,
        MemberConfig("controller"),
    ),
    Workload("follower", [_follower_process(follower, 800)], member_config=_MEMBER_OF_THREE),
    Workload("follower-installs", [_follower_process(follower_installs)], member_config=_MEMBER_OF_THREE),
)
