"""One server for clients of etcd, in memory: real handlers and state machine of a group, whose log has one member.

Bytes of HTTP go in and come out; time passes only in ``run``.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Callable
from random import Random
from typing import Any

from msgspec.structs import replace
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransportWithDisconnection

from tests.support.fake_access import fake_access
from tests.support.handler_context import context_of
from twisted_kv.client.clerk import Clerk
from twisted_kv.consensus.types import Role, SoftState
from twisted_kv.interfaces import NotSent
from twisted_kv.listeners.etcd.server import EtcdServer
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.watch_handlers import WatchHandlers
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS, Knobs
from twisted_kv.state_machine.commands import GROUP_COMMANDS, AdoptUsers, AdvanceClock, Configure
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.slices import Work, finish
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport.protocol import ANSWERS, CTL_QUERY, FIND_LEADER, KV_SCAN, ReachableLeader

CLUSTER, CONTROLLER, GROUP = "cluster-a", "controller", "group"
SHARDS = 4


class OneGroup:
    """A group, and the network that leads to it and to a controller.

    Attributes:
        is_down: whether no server can be reached.
        answered_bytes: size of all answers to reads.
    """

    is_leader, is_replacing_state = True, False
    soft_state = SoftState(Role.LEADER, 1, 1)

    def __init__(self, clock: Clock, knobs: Knobs) -> None:
        self.clock = clock
        self.is_down = False
        self.applied = self.now = self.answered_bytes = 0
        self.machine = GroupMachine(1, settings=knobs.member.machine)
        self.polls = LongPolls(clock)
        context = context_of(
            lambda: self, gid=1, long_polls=self.polls, cluster=lambda: self.machine.cluster, settings=knobs.member
        )
        handlers = GroupHandlers(context, self.machine, {}).handlers
        self.watches = WatchHandlers(context, self.machine, knobs.history_limits)
        self.handlers = {**handlers, **self.watches.handlers}
        owner = ShardOwner(1, 1, 1)
        self.configuration = Configuration(
            1, (1,) * SHARDS, (GroupEntry(1, 1, (GROUP,)),), (owner,) * SHARDS, (None,) * SHARDS
        )
        self.change(Configure(CLUSTER, self.configuration, True))

    def change(self, command: Any) -> Any:
        return self.submit(GROUP_COMMANDS.encode(command)).result  # type: ignore[attr-defined]

    def pass_ttl(self, seconds: int) -> None:
        """Let time pass for leases, which the leader logs."""
        before, self.now = self.now, self.now + 1000 * seconds
        self.change(AdvanceClock(before, self.now))

    # As a replica.

    def throttle_write(self, size: int) -> None:
        pass

    def submit(self, command: bytes, caller: Any = None, hold: Any = None, keys: int = 0) -> Deferred[Any]:
        self.applied += 1
        applying = self.machine.apply_in_slices(self.applied, command)
        outcome = finish(applying if hold is None else hold.complete(applying))
        self.polls.check()
        return succeed(outcome)

    def read(self, query: Any) -> Deferred[Any]:
        return succeed(self.machine.query(query))

    def read_at_once(self, query: Any) -> Any:
        return self.machine.query(query)

    def query(self, query: Any) -> Any:
        return self.machine.query(query)

    def query_in_slices(self, query: Any) -> Work[Any]:
        return self.machine.query_in_slices(query)

    def run(self, work: Work[Any], conflicts: Any = None) -> Deferred[Any]:
        return succeed(finish(work))

    def between_jobs(self, amount: int = 0) -> Deferred[bool]:
        return succeed(True)

    # As a network.

    def call(self, endpoint: str, verb: str, body: bytes, timeout: float, *limit: float) -> Deferred[bytes]:
        answer: Deferred[bytes] = Deferred()
        self.clock.callLater(0, self._answer, answer, verb, body)
        return answer

    def _answer(self, answer: Deferred[bytes], verb: str, body: bytes) -> None:
        if answer.called:
            return
        if self.is_down:
            answer.errback(NotSent("down"))
        elif verb == FIND_LEADER:
            answer.callback(ANSWERS.encode(ReachableLeader(1, 1)))
        elif verb == CTL_QUERY:
            answer.callback(ANSWERS.encode(ConfigurationAnswer(CLUSTER, self.configuration, "")))
        elif verb == KV_SCAN:
            self.handlers[verb](body).addCallback(self._count).chainDeferred(answer)
        else:
            self.handlers[verb](body).chainDeferred(answer)

    def _count(self, answer: bytes) -> bytes:
        self.answered_bytes += len(answer)
        return answer

    def send(self, endpoint: str, verb: str, body: bytes) -> None: ...
    def watch(self, endpoint: str, lost: Callable[[], None]) -> None: ...


class Admin:
    """In place of a ControllerClerk: changes the table of users at once.

    Attributes:
        errors: number of a change, from now on → its error.
    """

    def __init__(self, server: EtcdTestServer) -> None:
        self._server = server
        self.caller = ""
        self.errors: dict[int, Exception] = {}

    def acting_for(self, caller: str) -> Any:
        self.caller = caller
        return self

    def users(self) -> Deferred[Users]:
        return succeed(self._server.users.without_secrets())

    def set_user(self, name: str, keep_secret: bool = False, **fields: Any) -> Deferred[None]:
        users, user = self._server.users, User(name, **fields)
        return self._adopt(
            users.with_user(replace(user, verifier=users.by_name[name].verifier) if keep_secret else user)
        )

    def remove_user(self, name: str) -> Deferred[None]:
        return self._adopt(self._server.users.without_user(name))

    def _adopt(self, users: Users) -> Deferred[None]:
        self.errors = {number - 1: error for number, error in self.errors.items()}
        if -1 in self.errors:
            return fail(self.errors[-1])
        self._server.users = users
        self._server.group.change(AdoptUsers(CLUSTER, users))
        return succeed(None)


class Connection:
    """A connection of a client."""

    def __init__(self, server: EtcdTestServer) -> None:
        self._server = server
        protocol = server.http._factory.buildProtocol(IPv4Address("TCP", "127.0.0.1", 5))
        assert protocol is not None
        self.transport = StringTransportWithDisconnection()
        self.transport.protocol = protocol
        self.transport.abortConnection = self.transport.loseConnection  # type: ignore[method-assign]
        protocol.makeConnection(self.transport)
        self.protocol: Any = protocol

    def send(self, path: str, body: bytes, *headers: str, method: str = "POST", waits: bool = True) -> None:
        lines = [f"{method} {path} HTTP/1.1", "Host: here:2379", f"Content-Length: {len(body)}", *headers, "", ""]
        self.protocol.dataReceived("\r\n".join(lines).encode() + body)
        if waits:
            self._server.run()

    def take(self) -> bytes:
        """Return what has arrived since the last call."""
        received: bytes = self.transport.value()
        self.transport.clear()
        return received

    def chunks(self) -> list[bytes]:
        """Return the chunks of an answer that have arrived since the last call."""
        rest = self.take()
        if rest.startswith(b"HTTP/"):
            rest = rest.partition(b"\r\n\r\n")[2]
        found = []
        while rest:
            size, _, rest = rest.partition(b"\r\n")
            found.append(rest[: int(size, 16)])
            rest = rest[int(size, 16) + 2 :]
        return found

    def close(self) -> None:
        if self.transport.connected:
            self.transport.loseConnection()


class EtcdTestServer:
    """The server, with an empty space."""

    def __init__(self, *users: User, is_closed: bool = False, knobs: Knobs = DEFAULT_KNOBS, **options: int) -> None:
        self.clock = Clock()
        self.group = OneGroup(self.clock, knobs)
        self.users = Users(1, users)
        self.group.change(AdoptUsers(CLUSTER, self.users))
        self.clerks: dict[str, Clerk] = {}
        access = fake_access(self.clock, lambda: self.users, is_closed)
        self.http = EtcdServer("tcp:0", self.clock, None, "default", access, **options)
        self.http._port = self
        self.http._factory.doStart()
        self.admin = Admin(self)
        self.http.connect(self.clerk_of, self.admin.acting_for)
        self.http._tokens._wall_time = self.clock.seconds

    def getHost(self) -> str:
        return "here"

    def clerk_of(self, caller: str) -> Clerk:
        if caller not in self.clerks:
            self.clerks[caller] = Clerk([CONTROLLER], self.clock, Random(len(self.clerks)), self.group, caller)  # type: ignore[arg-type]
        return self.clerks[caller]

    def run(self, seconds: float = 0.5) -> None:
        for _ in range(int(seconds * 100)):
            self.clock.advance(0.01)

    def post(self, path: str, body: Any, *headers: str) -> tuple[int, Any]:
        """Return status and message of a call."""
        connection = Connection(self)
        connection.send(path, body if isinstance(body, bytes) else json.dumps(body).encode(), *headers)
        head, _, answer = connection.take().partition(b"\r\n\r\n")
        connection.close()
        return int(head.split()[1]), json.loads(answer) if b"application/json" in head else answer.decode()

    def ask(self, path: str, **fields: Any) -> Any:
        """Return the message of a successful call, without its header."""
        status, answer = self.post(path, fields)
        assert status == 200, answer
        answer.pop("header", None)
        return answer

    def put(self, key: str, value: str = "", **fields: Any) -> Any:
        return self.ask("/v3/kv/put", key=b64(key), value=b64(value), **fields)

    def watch(self, **fields: Any) -> Connection:
        connection = Connection(self)
        connection.send("/v3/watch", json.dumps({"create_request": fields}).encode())
        return connection

    def close(self) -> None:
        self.http.disconnect()
        for clerk in self.clerks.values():
            clerk.close()
        self.http._factory.close_all()
        self.http._factory.doStop()
        self.run(0.1)


def b64(text: str | bytes) -> str:
    return b64encode(text.encode() if isinstance(text, str) else text).decode()


def keys_of(answer: Any) -> list[str]:
    return [b64decode(each["key"]).decode("latin-1") for each in answer.get("kvs", ())]
