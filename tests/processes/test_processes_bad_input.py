"""Wrong options and damaged directories give one clear line; invalid network input does no harm (Security 1-5, 13)."""

import json
import socket
import sqlite3
import subprocess
import sys
import tempfile
import zlib
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest
from twisted.internet.defer import ensureDeferred
from twisted.spread import banana, pb

from tests.support.process_harness import (
    SLOW_DISK,
    TIMEOUT_SECONDS,
    NodeHarness,
    Writer,
    process_test,
    use_sitecustomize,
)
from tests.support.real_processes import start_error
from twisted_kv.common.codec import FORMAT_VERSION, Codec
from twisted_kv.state_machine.commands import Open, Operation, Read, Scan, Write
from twisted_kv.state_machine.controller_commands import (
    AdminCommand,
    Claim,
    CreateCluster,
    Join,
    Leave,
    Move,
    OpenAdminSession,
    QueryConfiguration,
    Readdress,
)
from twisted_kv.state_machine.move_commands import Drop, Freeze, Install, PullRows
from twisted_kv.state_machine.operations import OPERATION_NAMES
from twisted_kv.state_machine.revisions import RaiseRevisions
from twisted_kv.state_machine.rows import Cursor, RowKey
from twisted_kv.state_machine.runs import Run
from twisted_kv.transport import chunks, protocol
from twisted_kv.transport.peer_messages import Hello, PeerStep, RowsRequest
from twisted_kv.transport.protocol import Who

pytestmark = pytest.mark.process

MIB = 1 << 20

# ── options and directories ─────────────────────────────────────────────────────────────────────────

LISTEN = ["--listen", "tcp:0:interface=127.0.0.1"]
PEERS = ["--node", "1", "--peer", "1=tcp:127.0.0.1:1", "--peer", "2=tcp:127.0.0.1:2"]
VALID = {
    "kv-node": ["--data", "d", *LISTEN],
    "kv-controller": ["--data", "d", *LISTEN, *PEERS],
    "kv-group": ["--data", "d", *LISTEN, *PEERS, "--gid", "1", "--controller", "tcp:127.0.0.1:3"],
}
# Options that are set in a valid command line, and what the error must contain.
BAD = {
    ("--nonsense",): "--nonsense",
    ("--nonsense", "3"): "--nonsense",
    ("stray",): "arguments",
    ("--data", ""): "--data",
    ("--data", "/proc/nowhere"): "/proc/nowhere",
    ("--listen", "nonsense"): "nonsense",
    ("--listen", "tcp:port"): "tcp:port",
    ("--listen", "tcp:0"): "--insecure",
    ("--listen", "tcp:0:interface=0.0.0.0"): "--insecure",
    ("--listen", "tcp:0:interface=192.0.2.1", "--insecure"): "192.0.2.1",
    ("--consensus", "votes"): "votes",
    ("--log-bytes-max", "nonsense"): "--log-bytes-max",
    ("--log-bytes-max", "0"): "--log-bytes-max",
    ("--log-bytes-max",): "--log-bytes-max",
    ("--config", "none.toml"): "none.toml",
    ("--config", "unknown.toml"): "sharks",
    ("--config", "malformed.toml"): "malformed.toml",
    ("--config", "not-text.toml"): "not-text.toml",
    ("--config", "wrong-type.toml"): "--insecure",
    ("--config", "bad-value.toml"): "--log-bytes-max",
}
BAD_PEERS = {
    ("--node", "3"): "--node 3",
    ("--node", "x"): "--node",
    ("--node", "0"): "--node",
    ("--peer", "2=tcp:127.0.0.1:4"): "twice",
    ("--peer", "3=tcp:127.0.0.1:2"): "twice",
    ("--peer", "3=nonsense"): "nonsense",
    ("--peer", "tcp:127.0.0.1:4"): "--peer",
    ("--peer", "3="): "--peer",
}
BAD_MORE = {
    "kv-node": {("--advertise", "nonsense"): "--advertise", ("--shards", "0"): "--shards", ("--gid", "1"): "gid"},
    "kv-controller": {**BAD_PEERS, ("--shards", "5000"): "--shards", ("--value-bytes-max", "x"): "--value-bytes-max"},
    "kv-group": {**BAD_PEERS, ("--gid", "0"): "--gid", ("--controller", "tcp:127.0.0.1"): "--controller"},
}
REQUIRED = {
    "kv-node": ["--data"],
    "kv-controller": ["--data", "--listen", "--node", "--peer"],
    "kv-group": ["--data", "--listen", "--node", "--peer", "--gid", "--controller"],
}


@pytest.mark.long
@pytest.mark.parametrize("service", VALID)
def test_a_bad_command_line_is_one_line(tmp_path, service):
    """Each service prints one clear line, ends with status 1, and creates no files."""
    (tmp_path / "unknown.toml").write_text("sharks = 3\n")
    (tmp_path / "malformed.toml").write_text("shards =\n")
    (tmp_path / "not-text.toml").write_bytes(b"\xff\xfe\x00")
    (tmp_path / "wrong-type.toml").write_text('insecure = "yes"\n')
    (tmp_path / "bad-value.toml").write_text("log-bytes-max = 1.5\n")
    before = sorted(tmp_path.iterdir())
    cases = {
        (*without(VALID[service], None if bad[0] == "--peer" else bad[0]), *bad): words
        for bad, words in (BAD | BAD_MORE[service]).items()
    }
    cases |= {tuple(without(VALID[service], option)): f"{option} is missing" for option in REQUIRED[service]}
    starts = [[service, *arguments] for arguments in cases]
    for (status, out, stderr), arguments, words in zip(
        run_twistd(tmp_path, starts), cases, cases.values(), strict=True
    ):
        assert status == 1, arguments
        assert stderr.startswith(f"{service}: "), (arguments, stderr)
        assert stderr.count("\n") == 1, (arguments, stderr)
        assert words in stderr, (arguments, stderr)
        assert "Traceback" not in out, (arguments, out)
    assert sorted(tmp_path.iterdir()) == before


START = """
import json, os, sys
from twisted.scripts import twistd
import twisted_kv.server.controller, twisted_kv.server.group, twisted_kv.server.node

for number, arguments in enumerate(json.loads(sys.argv[1])):
    if not os.fork():
        for descriptor in (1, 2):
            os.dup2(os.open(f"{sys.argv[2]}/{number}.{descriptor}", os.O_WRONLY | os.O_CREAT), descriptor)
        sys.argv = ["twistd", "--nodaemon", "--pidfile=", *arguments]
        twistd.run()
        sys.exit(0)
    print(os.waitstatus_to_exitcode(os.wait()[1]))
"""


def run_twistd(directory, starts):
    """Run twistd with each command line; return (status, standard output, standard error). The modules are loaded only
    once."""
    with tempfile.TemporaryDirectory() as output:
        command = [sys.executable, "-u", "-c", START, json.dumps(starts), output]
        result = subprocess.run(
            command, cwd=directory, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=True
        )
        statuses = map(int, result.stdout.split())
        streams = [[Path(output, f"{number}.{each}").read_text() for each in (1, 2)] for number in range(len(starts))]
    return [(status, *texts) for status, texts in zip(statuses, streams, strict=True)]


def without(arguments, option):
    pairs = zip(arguments[::2], arguments[1::2], strict=True)
    return [word for pair in pairs if pair[0] != option for word in pair]


@pytest.mark.long
@process_test
async def test_a_bad_directory_is_one_line(tmp_path, monkeypatch):
    """A directory that is in use, damaged, incomplete, of a newer format or open to all users; a port in use.

    Also with a slow disk, whose threads must end with the server.
    """
    async with NodeHarness(tmp_path) as harness:
        await harness.clerk.put("k", "v", timeout=TIMEOUT_SECONDS)
        data = tmp_path / "node"
        group = data / "group"

        async def refusal(*listen, data=data):
            arguments = ("kv-node", "--data", str(data), *(listen or LISTEN))
            line = await harness.in_thread(start_error, tmp_path, *arguments)
            assert line.startswith("kv-node: ")
            return line

        assert f"in use by process {harness.node.transport.pid}" in await refusal()
        assert "cannot listen on" in await refusal(*harness.node.arguments[3:5], data=tmp_path / "other")
        assert not (tmp_path / "other").exists()
        assert f"name {data}, where a kv-node lies" in await refusal(data=group)
        await harness.kill(harness.node)

        data_format = set_format(group / "data.sqlite3", 99)
        assert "format 99" in await refusal()
        with monkeypatch.context() as slow:
            use_sitecustomize(slow, tmp_path, SLOW_DISK)
            assert "format 99" in await refusal()
            log_format = set_format(data / "controller" / "log.sqlite3", 99)
            assert "format 99" in await refusal()
        set_format(data / "controller" / "log.sqlite3", log_format)
        set_format(group / "data.sqlite3", data_format)

        group.chmod(0o777)
        assert "chmod 700" in await refusal()
        group.chmod(0o700)
        (group / "log.sqlite3").rename(tmp_path / "kept")
        assert "log.sqlite3" in await refusal()
        (group / "log.sqlite3").write_bytes(b"not a database, but long enough to have a header    " * 10)
        assert "log.sqlite3" in await refusal()
        (tmp_path / "kept").replace(group / "log.sqlite3")

        # The files are unchanged.
        harness.restart(harness.node)
        assert await harness.clerk.get("k", timeout=TIMEOUT_SECONDS) == "v"


def set_format(file, number):
    """Return the number that the file had."""
    with closing(sqlite3.connect(file)) as database:
        (before,) = database.execute("PRAGMA user_version").fetchone()
        database.execute(f"PRAGMA user_version = {number}")
    return before


# ── network input ──────────────────────────────────────────────────────────────────────────────────

GREETING = banana.encode(b"pb") + banana.encode([b"version", 6])
NO_KEYWORDS = [b"dictionary"]


def call(*jelly, name=b"put", target=b"root"):
    """Return the bytes of one call."""
    return GREETING + banana.encode([b"message", 1, target, name, 1, [b"tuple", *jelly], NO_KEYWORDS])


def streams():
    """Return name → bytes to be sent; some are large."""
    return {
        "nothing": b"",
        "noise": Random(24).randbytes(100_000),
        "zeros": bytes(2 * MIB),
        "HTTP": b"GET /status HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\n\r\n",
        "TLS": bytes.fromhex("16030100c8010000c40303") + bytes(200),
        "a string that is declared and never comes": b"\x00\x00\x00\x00\x04\x82" + bytes(1000),
        "nested lists": b"\x01\x80" * MIB,
        "a list without end": b"\x7f\x7f\x7f\x7f\x80" + b"\x01\x81" * (2 * MIB),
        "digits without end": b"\x01" * MIB,
        "unknown words": b"\x7f\x87" * 1000,
        "no greeting": call(b"k", b"v")[len(GREETING) :],
        "another version": banana.encode(b"pb") + banana.encode([b"version", 5]),
        "another dialect": banana.encode(b"none"),
        "greeted, then noise": GREETING + Random(25).randbytes(100_000),
        "greeted, then nested lists": GREETING + b"\x01\x80" * MIB,
        "greeted, then a list without end": GREETING + b"\x7f\x7f\x7f\x7f\x80" + b"\x01\x81" * (2 * MIB),
        "greeted, then too large a string": GREETING + b"\x00\x00\x00\x00\x04\x82" + bytes(4 * MIB),
        "too many small values": call([b"list", *range(200_000)]),
        "a message beyond all budgets": call(*[bytes(600_000)] * 8),
        "no command": GREETING + banana.encode([1, 2, 3]),
        "an answer to nothing": GREETING + banana.encode([b"answer", 1, b"x"]),
        "another object": call(b"k", b"v", target=b"7"),
        "a class": call([b"class", b"os.system"], b"v"),
        "an instance": call([b"twisted_kv.errors.KVError", NO_KEYWORDS], b"v"),
        "a module": call([b"module", b"os"], b"v"),
        "a set": call([b"set", 1, 2], b"v"),
        "a remote object": call([b"remote", 3], b"v"),
        "a value in itself": call([b"reference", 1, [b"list", [b"dereference", 1]]], b"v"),
        "shared a billion times": call(
            [b"list", [b"reference", 1, [b"list", *[b"x"] * 1000]], *[[b"dereference", 1]] * 1000], b"v"
        ),
        "text that is none": call([b"unicode", b"\xff\xfe"], b"v"),
        "a name that is none": call(b"k", name=b"\xff\x00\n" * 1000),
    }


PLAIN = [
    *[(name, *arguments) for name in ("get", *OPERATION_NAMES.values()) for arguments in (
        (), (1,), (None, None), ("k", 1.5), ("k", [1]), ("", "v"), ("k" * 5000, "v"), ("k", "v", "w"), (b"k", b"v")
    )],
    *[(name, *arguments) for name in ("join", "leave", "move", "readdress", "query", "status") for arguments in (
        ("x",), (None,), ({9: 2},), ({"a": ["b"]},), ({-1: ["tcp:h:1"]},), ([1.5],), (10**6, 10**6), (-7,), ({}, {}, {})
    )],
    ("__init__",), ("remoteMessageReceived", "x"), ("callRemote",), ("",), ("x" * 100_000,),
]  # fmt: skip

SEALED = Codec(object)
EXTREMES = (-(1 << 63), -1, (1 << 63) - 1, (1 << 64) - 1)
VERBS = sorted(verb for name, verb in vars(protocol).items() if name.isupper() and isinstance(verb, str))
REFUSED_BY_ERROR = (
    protocol.PEER_STEP,
    protocol.WHO_WAITS,
    protocol.ADM_EVENTS,
    protocol.PEER_RELAY,
    protocol.HOST_ENROLL,
)
"""Verbs that refuse a body by an error instead of an answer. The last two exist only with TLS, and on a host."""


def bodies():
    """Yield bodies that our programs never send; each is sent to every verb."""
    valid = SEALED.encode([1, "a", [b"b"]])
    yield from (b"", b"\0", bytes(5), valid[:-1], valid[:1] + bytes(4) + valid[5:], b"\x63" + valid[1:], valid)
    yield from (Random(size).randbytes(size) for size in (5, 100))
    for packed in (b"\xdd\xff\xff\xff\xff", b"\xc6\xff\xff\xff\xff", b"\x91" * 100_000, b"\xc1", b"\xa1\xff"):
        yield bytes([FORMAT_VERSION]) + zlib.crc32(packed).to_bytes(4, "big") + packed
    # The types are valid, the values are not.
    for number in EXTREMES:
        operation = Operation("p", "k", "v", number, number, number)
        yield from map(SEALED.encode, (
            Write((operation,)), Write(()), Write((Operation("p", "k", 5, 1, 1, 1), Operation("d", "", "v", 1, 1, 1))),
            Open((number,) * 3, bytes(16)), Open((0,), b""), Open((), bytes(16)),
            Read(("", "k" * 5000)), Read(()), Scan(number, None, number), Scan(0, "", number),
            Install(number, number, number, (Run(0, 0, 0, "key", "?", "", "", 1, 0, b"5"),), Cursor(), True, True, 0),
            Freeze(number, number), Drop(number, number), RaiseRevisions(number),
            PullRows(number, number, Cursor(("", ""), True, number), number, True),
            CreateCluster("x", number, number), Claim(number, number, "x"), OpenAdminSession(bytes(1000)),
            QueryConfiguration(number, number), AdminCommand(number, number, number, Move(number, number)),
            AdminCommand(1, 1, 1, Join(((number, ("tcp:h:1", "")),))), AdminCommand(1, 1, 1, Readdress(number, ())),
            AdminCommand(1, 1, 1, Leave((number, number))),
            RowsRequest(number, number, None, number), RowsRequest(1, 0, RowKey(number, number, "", ""), number),
            PeerStep(number, number, number, "x", number, b"x"), PeerStep(1, 1, 0, "x", 1, valid), Who(),
            Hello("group", 1, number, "x", "raft", "waiting", None, (number,)),
            Hello("controller", 0, 1, "", "", "member"),
        ))  # fmt: skip


@pytest.mark.long
@process_test
async def test_invalid_input_does_no_harm(tmp_path):
    """A client is served all the time, no error is logged, and memory stays bounded.

    The input is: raw bytes and HTTP; messages beyond every limit; plain calls with wrong arguments or unknown names;
    and for each internal verb, bodies that are malformed, of another verb, or out of range. Some of it gets into the
    log and a checkpoint, so the server is restarted in the end.
    """
    async with NodeHarness(tmp_path, "--log-bytes-max", "20000") as harness:
        await harness.clerk.put("k", "v", timeout=TIMEOUT_SECONDS)
        before = memory(harness.node, "VmRSS")
        writer = Writer(harness.clerk, "served")
        harness.writers.append(writer)
        running = ensureDeferred(writer.run())

        async def still_served():
            enough = len(writer.acknowledged) + 2

            async def served():
                return len(writer.acknowledged) >= enough

            await harness.wait_until(served)

        host, port = harness.node.endpoint.split(":")[1:]
        for stream in streams().values():
            await harness.in_thread(send, (host, int(port)), stream)
            await still_served()

        for answer in await harness.call(harness.node, *PLAIN):
            assert not isinstance(answer, pb.RemoteError) or b"twisted_kv.errors." in answer.remoteType
            assert isinstance(answer, pb.RemoteError | dict | str), answer
        await still_served()

        for verb in VERBS:
            calls = [(verb, body) for body in bodies()]
            for answer in await harness.call(harness.node, *calls):
                if verb == protocol.PEER_ROWS and isinstance(answer, tuple):
                    # Some of these requests are valid, and the writer has made the snapshot too large for one message.
                    assert answer[1] > chunks.WIRE_PART_BYTES, answer
                    continue
                refused = isinstance(answer, pb.RemoteError) and answer.remoteType == b"twisted_kv.errors.BadRequest"
                assert (
                    refused if verb in REFUSED_BY_ERROR and not isinstance(answer, bytes) else isinstance(answer, bytes)
                ), (verb, answer)
            await still_served()
        wrong = [(verb, *arguments) for verb in VERBS for arguments in ((), (1,), ("k",), (b"", b""), (None,), ([],))]
        for answer in await harness.call(harness.node, *wrong):
            assert isinstance(answer, pb.RemoteError)
            assert answer.remoteType == b"twisted_kv.errors.BadRequest"

        await still_served()
        grown = memory(harness.node, "VmHWM") - before
        assert grown < 64 * MIB, f"{grown / MIB:.0f} MiB"
        writer.stopped = True
        await running
        assert harness.node.status is None
        await harness.kill(harness.node)
        harness.restart(harness.node)
        assert await harness.clerk.get("k", timeout=TIMEOUT_SECONDS) == "v"
        await writer.check()
        assert "Traceback" not in harness.read_log(harness.node)


def memory(child, name):
    """Return a value of /proc/PID/status in bytes: VmRSS is the resident memory, VmHWM its maximum."""
    status = Path(f"/proc/{child.transport.pid}/status").read_text()
    [line] = [line for line in status.splitlines() if line.startswith(f"{name}:")]
    return int(line.split()[1]) * 1024


def send(address, stream):
    """Send as much as the server accepts, and read its answers until it closes the connection or stops."""
    with socket.create_connection(address, timeout=TIMEOUT_SECONDS) as connection, suppress(OSError):
        connection.sendall(stream)
        connection.settimeout(0.2)
        while connection.recv(65536):
            pass
