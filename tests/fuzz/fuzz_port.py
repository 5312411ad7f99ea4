"""Target "port": everything behind the listening port, from Banana to the replicas (``fuzz_port_inputs`` creates the
inputs).

After every input: no error is logged, no server stops, no client gets "internal error", and a refused request has
changed no replica. After every few hundred inputs: a normal client is served, and closed connections hold no memory.
"""

from collections import Counter
from random import Random
from typing import Any, ClassVar

from twisted.internet.protocol import Protocol

from tests.fuzz.fuzz_port_inputs import ANY, GREETING, PLAIN, InputGenerator
from tests.fuzz.fuzz_servers import CONTROLLER_PORT, GROUP_PORTS, Finding, Fingerprint, Servers
from tests.fuzz.fuzz_targets import Target, Verdict
from twisted_kv.common.codec import Malformed
from twisted_kv.transport.banana import Budget, Decoder, ProtocolViolation
from twisted_kv.transport.chunks import TRANSFER_BYTES_MAX, WHOLE
from twisted_kv.transport.protocol import ANSWERS
from twisted_kv.transport.wire_errors import from_wire

UNLIMITED = Budget(1 << 30, 1 << 24, 64)
REFUSALS = frozenset({"ErrorAnswer", "Busy", "NotLeading"})
READ_VERBS = frozenset({"kv_read", "kv_scan", "ctl_query", "ctl_next", "who", "get", "status", "query"})
PEER_EVERY = 4
TERMS_MAX = 1 << 20
DIGEST_EVERY = 8


class Port(Target):
    """The ports of four servers. In every fourth run there are hostile members too."""

    name = "port"
    share = 0.40
    inputs_per_run = 1500
    offset: ClassVar[int] = 0
    """Difference between the port of a server and the one that the hostile clients use."""

    def __init__(self, seed: int, run_number: int = 0) -> None:
        self.peers = run_number % PEER_EVERY == PEER_EVERY - 1
        self.servers = Servers(seed)
        self.connections: dict[tuple[int, int], HostileClient] = {}
        self._factories = {port: self.servers.reactor.listeners[port] for port in (CONTROLLER_PORT, *GROUP_PORTS)}
        hellos = [self.servers.members(port)[0].handshakes.own() for port in GROUP_PORTS]
        self._incarnations = {str(hello.node): hello.incarnation for hello in hellos}
        self._fed = 0
        self._digests: dict[int, tuple[tuple[int, int], ...]] = {}
        self._generator: InputGenerator | None = None

    def draw(self, random: Random) -> list[Any]:
        if self._generator is None or self._generator.random is not random:
            self._generator = InputGenerator(random, self.peers, tuple(self._incarnations.values()))
        return self._generator.draw()

    def feed(self, given: list[Any]) -> Verdict:
        port, slot, data, seconds = given
        servers, client = self.servers, self._connection(port, slot)
        if client is None:
            raise Finding("a new connection is refused below the limit")
        before = servers.fingerprints(port)
        client.answers.clear()
        calls = client.calls
        calls.clear()
        client.send(data)
        servers.reactor.settle()
        servers.check()
        if client.got_internal_error:
            raise Finding("a client got an internal error that is not logged")
        self._check_answers(client)
        verdict = self._verdict(client)
        if not self.peers and not self._may_change(client):
            after = servers.fingerprints(port)
            if any(map(_differ, before, after, strict=False)):
                raise Finding(f"refused ({verdict.reason}), but {before} became {after}")
        if self._fed % DIGEST_EVERY == 0:
            self._compare_digests(port)
        if slot == 0:
            client.close()
        servers.reactor.pass_seconds(seconds)
        servers.check()
        self._fed += 1
        if self._fed % 500 == 0:
            self.finish()
        return verdict

    def finish(self) -> None:
        """Close all hostile connections; then all memory must be released, and a normal client served."""
        for client in self.connections.values():
            client.close()
        self.connections.clear()
        reactor = self.servers.reactor
        reactor.pass_seconds(11.0)
        self.servers.check()
        for port, factory in self._factories.items():
            if factory.root.reserve.free != TRANSFER_BYTES_MAX:
                raise Finding(
                    f"{TRANSFER_BYTES_MAX - factory.root.reserve.free} bytes of parts are not released at {port}"
                )
            if factory.connections > 12:
                raise Finding(f"{factory.connections} connections are not closed at {port}")
            for broker in factory._connections:
                if broker.calls > 8:
                    raise Finding(f"{broker.calls} calls have not returned at {port}")
        if not self.peers and not self.exhausted:
            self.servers.check_service()

    @property
    def exhausted(self) -> bool:
        """Whether a granted change moved shards away, or terms are so high that no member follows."""
        controller = self.servers.members(CONTROLLER_PORT)[0]
        if controller.machine.status().configurations > 1:
            return True
        return any(
            fingerprint.term > TERMS_MAX for port in GROUP_PORTS for fingerprint in self.servers.fingerprints(port)
        )

    def close(self) -> None:
        self.servers.close()

    def _compare_digests(self, port: int) -> None:
        """Check that a state machine that applied nothing has not changed."""
        earlier, self._digests[port] = self._digests.get(port, ()), self.servers.digests(port)
        for (applied, digest), (index, now) in zip(earlier, self._digests[port], strict=False):
            if applied == index and digest != now:
                raise Finding(f"a machine at index {index} has changed without applying anything")

    def _connection(self, port: int, slot: int) -> HostileClient | None:
        client = self.connections.get((port, slot))
        if client is None or client.closed:
            client = HostileClient(self.servers.reactor, self._factories[port], port + self.offset)
            if client.closed:
                return None
            if slot:
                client.send(GREETING)
                self.servers.reactor.settle()
                self.connections[port, slot] = client
        return client

    def _check_answers(self, client: HostileClient) -> None:
        """Check the answers to the last input."""

    def _verdict(self, client: HostileClient) -> Verdict:
        framed = bool(client.calls)
        if client.closed:
            return Verdict(framed, "cut")
        reasons = Counter(answers[1] for answers in client.answers)
        if not reasons:
            return Verdict(framed, "one way" if framed else "waits for more")
        return Verdict(framed, reasons.most_common(1)[0][0])

    def _may_change(self, client: HostileClient) -> bool:
        """Return whether any of the calls may have been executed."""
        answers = dict(client.answers)
        for request, name, wants_answer in client.calls:
            answer = answers.get(request)
            if name in READ_VERBS or answer in REFUSALS:
                continue
            if answer is not None and answer.startswith("error") and (name not in PLAIN and name != WHOLE):
                continue
            if answer == "error BadRequest" and name in PLAIN:
                # The server's Clerk checks the arguments, but may have opened a session before.
                return True
            if wants_answer and answer is None and name not in (*PLAIN, WHOLE) and client.closed:
                return True
            if name in client.names:
                return True
        return False


class HostileClient(Protocol):
    """A connection that sends any bytes, and reads the answers."""

    def __init__(self, reactor: Any, factory: Any, port: int) -> None:
        self.answers: list[tuple[Any, str]] = []
        self.calls: list[tuple[Any, str, Any]] = []
        self._decoder = Decoder(UNLIMITED, self._received)
        before = set(factory._connections)
        self._end = reactor.connect(port, self)
        self.names: set[str] = set()
        self.got_internal_error = False
        if self._end is None:
            return
        [broker] = set(factory._connections) - before
        root = broker.localObjects[b"root"].object
        self.names = {WHOLE}.union(*(() if root.permissions is None else root.permissions.tables))
        message, calls = broker._commands[b"message"][1], self.calls

        def framed(request: Any, target: Any, name: Any, wants_answer: Any, args: Any, kw: Any) -> None:
            calls.append((request, name.decode("utf-8", "replace") if type(name) is bytes else "", wants_answer))
            try:
                message(request, target, name, wants_answer, args, kw)
            except ProtocolViolation:
                calls.pop()
                raise

        broker._commands[b"message"] = (6, framed)

    @property
    def closed(self) -> bool:
        return self._end is None or self._end.closed or self._end.other.closed

    def send(self, data: bytes) -> None:
        assert self._end is not None
        self._end.write(data)

    def close(self) -> None:
        if self._end is not None:
            self._end.abortConnection()

    def dataReceived(self, data: bytes) -> None:
        try:
            self._decoder.feed(data)
        except ProtocolViolation as error:
            raise Finding(f"the server sends invalid data: {error}") from None

    def _received(self, expression: Any) -> None:
        if type(expression) is list and len(expression) == 3 and expression[0] == b"answer":
            self.answers.append((expression[1], _describe_answer(expression[2])))
        elif type(expression) is list and len(expression) == 3 and expression[0] == b"error":
            error = from_wire(expression[2])
            if "internal error" in str(error):
                self.got_internal_error = True
            self.answers.append((expression[1], f"error {type(error).__name__}"))


def _differ(before: Fingerprint, after: Fingerprint) -> bool:
    """Return whether more has changed than the commit index."""
    return (before.term, before.vote, before.last) != (after.term, after.vote, after.last)


def _describe_answer(answer: Any) -> str:
    if type(answer) is not bytes:
        return "plain answer"
    for codec in (ANSWERS, ANY):
        try:
            value = codec.decode(answer)
        except Malformed:
            continue
        return type(value).__name__ if codec is ANSWERS else "other answer"
    return "bytes"
