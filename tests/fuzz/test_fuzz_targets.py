"""Some new inputs for every target, and proof that seeded bugs are found.

A failure prints the seed, and the command that repeats the failing input.
"""

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.fuzz import fuzz_campaign
from tests.fuzz.fuzz_campaign import read_saved, replay, run, shrink
from tests.fuzz.fuzz_chunked_bodies import Parts
from tests.fuzz.fuzz_codec import REMOTE_CODECS, Codecs, add_bomb, codecs
from tests.fuzz.fuzz_grpc import Grpc
from tests.fuzz.fuzz_port import Port
from tests.fuzz.fuzz_servers import Finding
from tests.fuzz.fuzz_targets import Target, Verdict
from tests.fuzz.fuzz_unauthenticated_clients import Gate
from tests.fuzz.fuzz_values import collision, seal
from tests.fuzz.fuzzer_cli import BY_NAME, TARGETS, main, shares
from twisted_kv.common.codec import Codec, Malformed
from twisted_kv.listeners.access.broker import ConnectionPermissions
from twisted_kv.listeners.etcd.grpc_server import GrpcCall
from twisted_kv.replica.handlers.group_handlers import GroupHandlers
from twisted_kv.state_machine import commands, move_commands
from twisted_kv.transport import banana, chunks
from twisted_kv.transport.banana import Budget, Decoder, ProtocolViolation

COUNTS = {"banana": 4000, "codec": 4000, "parts": 5000, "files": 300, "commands": 150, "port": 1500, "gate": 1000}
COUNTS |= {"grpc": 400, "redis": 3000}


@pytest.mark.long
@pytest.mark.parametrize("target", TARGETS, ids=lambda target: target.name)
def test_no_input_violates_a_rule(target: type[Target], tmp_path: Path, new_seed: int) -> None:
    """Security 1-4, 13."""
    [summary_] = run(
        {target: COUNTS[target.name]}, new_seed, tmp_path, time.monotonic() + 120, separate_processes=False
    )
    assert not summary_.findings, f"seed {new_seed}: {summary_.findings}"
    assert summary_.inputs
    assert summary_.framed > summary_.inputs / 8, f"too few inputs pass framing: {summary_}"


def test_remote_codecs_exist() -> None:
    assert codecs().keys() >= REMOTE_CODECS


# ── seeded bugs ────────────────────────────────────────────────────────────────────────────────────


def findings_of(target: type[Target], path: Path, count: int = 4000, seed: int = 7) -> list[str]:
    [summary_] = run({target: count}, seed, path, time.monotonic() + 120, separate_processes=False, findings_max=1)
    return summary_.findings


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch, logged_errors: list[Any]) -> Iterator[None]:
    """Do not shrink findings; ignore what the seeded bug logs."""
    monkeypatch.setattr(fuzz_campaign, "SHRINK_SECONDS_MAX", 0.0)
    yield
    logged_errors.clear()


@pytest.mark.slow
@pytest.mark.usefixtures("quick")
def test_a_handler_that_raises_is_found(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Security 13: invalid requests get an answer."""
    scan = GroupHandlers.scan

    def raising(self: GroupHandlers, body: bytes) -> Any:
        try:
            commands.SCANS.decode(body)
        except Malformed as error:
            raise TypeError("seeded") from error
        return scan(self, body)

    monkeypatch.setattr(GroupHandlers, "scan", raising)
    findings = findings_of(Port, tmp_path)
    assert findings and "seeded" in findings[0]


@pytest.mark.usefixtures("quick")
def test_bytes_of_a_call_that_stay_counted_are_found(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    hold = GrpcCall._hold
    monkeypatch.setattr(GrpcCall, "_hold", lambda self, size: hold(self, max(0, size)))
    findings = findings_of(Grpc, tmp_path)
    assert findings and "never released" in findings[0]


@pytest.mark.slow
@pytest.mark.pure
@pytest.mark.usefixtures("quick")
def test_a_read_that_writes_is_found(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A refused request must not change the state."""

    def rejecting(self: GroupHandlers, text: str, error: str = "BadRequest") -> Any:
        replica = self._replica()
        if replica is not None and replica.is_leader:
            replica.submit(commands.GROUP_COMMANDS.encode(move_commands.Freeze(1, 1)))
        return (
            GroupHandlers._answer(commands.ErrorOutcome("BadRequest", text))
            if not replica
            else reject(self, text, error)
        )

    reject = GroupHandlers._reject
    monkeypatch.setattr(GroupHandlers, "_reject", rejecting)
    findings = findings_of(Port, tmp_path)
    assert findings and ", but " in findings[0]


@pytest.mark.slow
@pytest.mark.usefixtures("quick")
def test_a_handler_without_authentication_is_found(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(ConnectionPermissions, "handler", lambda self, name: self._authenticator.handlers.get(name))
    findings = findings_of(Gate, tmp_path)
    assert findings and ("got an answer" in findings[0] or ", but " in findings[0])


@pytest.mark.long
@pytest.mark.usefixtures("quick")
def test_a_body_that_is_decoded_before_its_size_is_checked_is_found(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A small body can take minutes and gigabytes to decode."""

    class Bombs(Codecs):
        """Nothing but one bomb, with a lower time limit."""

        seconds_max = 0.15

        def draw(self, random: Random) -> list[Any]:
            return ["WRITES", seal(add_bomb("WRITES", collision(13))), False]

    assert findings_of(Bombs, tmp_path, 4) == []
    monkeypatch.setattr(commands, "WRITES", Codec(commands.Write, commands.COMMAND_BYTES_MAX))
    findings = findings_of(Bombs, tmp_path, 4)
    assert findings and "took" in findings[0]


@pytest.mark.pure
@pytest.mark.usefixtures("quick")
def test_a_decoder_without_a_limit_of_items_is_found(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Security 3: the declared size counts."""

    def opened(self: Decoder, count: int) -> None:
        self._on_item([]) if count == 0 else self._lists.append((count, []))
        if len(self._lists) > self.budget.depth_max:
            raise ProtocolViolation("nested")

    monkeypatch.setattr(banana.Decoder, "_on_list", opened)
    findings = findings_of(BY_NAME["banana"], tmp_path)
    assert findings and "items" in findings[0]


@pytest.mark.usefixtures("quick")
def test_unbounded_parts_are_found(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Scenario 50, Security 4: every part that is held counts."""

    def cancel_without_release(self: chunks.Uploads, upload: int) -> None:
        self._unfinished.pop(upload, None)

    monkeypatch.setattr(chunks.Uploads, "cancel", cancel_without_release)
    findings = findings_of(Parts, tmp_path)
    assert findings and "are counted" in findings[0]


@pytest.mark.usefixtures("quick")
def test_the_warning_of_an_overridden_option_is_no_second_line() -> None:
    with closing(BY_NAME["commands"](1)) as target:
        verdict = target.feed([[b"--timeout", b"0.3", b"get", b"k", b"--timeout", b"1"], b"", None])
    assert verdict == Verdict(True, "UNAVAILABLE")


@pytest.mark.slow
def test_a_traceback_on_the_command_line_is_found(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Operators get one clear line."""
    from twisted_kv.settings import server_settings as settings_module

    options = tuple(
        option
        if option.name != "node"
        else settings_module.Option("node", lambda raw: {"1": 1}[raw], "seeded", option.kinds)
        for option in settings_module._OPTIONS
    )
    monkeypatch.setattr(settings_module, "_OPTIONS", options)
    findings = findings_of(BY_NAME["files"], tmp_path, 2000)
    assert findings and "KeyError" in findings[0]


# ── running and saving ─────────────────────────────────────────────────────────────────────────────


class SecondSeven(Target):
    """Fails at the second input that contains a 7."""

    name = "second-seven"

    def __init__(self, seed: int, run_number: int = 0) -> None:
        self.sevens = 0

    def draw(self, random: Random) -> list[Any]:
        return [int(random.random() * 10)]

    def feed(self, given: list[Any]) -> Verdict:
        self.sevens += given[0] == 7
        if self.sevens == 2:
            raise Finding("the second seven")
        return Verdict(True, "taken")


def test_findings_are_shrunk_and_can_be_replayed(tmp_path: Path) -> None:
    [summary_] = run({SecondSeven: 1000}, 3, tmp_path, time.monotonic() + 60, separate_processes=False)
    [first, *_] = sorted(tmp_path.iterdir())
    saved = read_saved(first)
    assert saved.inputs == [[7], [7]]
    assert "the second seven" in summary_.findings[0] and "--replay" in summary_.findings[0]
    assert replay(saved, SecondSeven) == "the second seven"
    assert shrink(SecondSeven, 0, 0, [[1], [7], [2], [7]]) == [[7], [7]]


@pytest.mark.slow
def test_a_seed_determines_the_inputs() -> None:
    for target in TARGETS:
        drawn = []
        for _ in range(2):
            instance, random = target(5), Random("5")
            drawn.append([instance.draw(random) for _ in range(50)])
            instance.close()
        assert drawn[0] == drawn[1], target.name
        msgspec.msgpack.encode(drawn[0])


def test_inputs_are_distributed_by_share() -> None:
    counted = shares(1_000_000)
    assert set(counted) == set(TARGETS) and abs(sum(counted.values()) - 1_000_000) < 10
    assert shares(10, ["port"]) == {Port: 10}


def test_exit_status_and_replay_of_the_command(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Exit status 0 without a finding, 1 with one, which is printed with the command that repeats it."""
    arguments = ["--inputs", "300", "--target", "parts", "--seed", "1", "--findings", str(tmp_path / "found")]
    record = tmp_path / "figures"
    assert main([*arguments, "--record", str(record)]) == 0
    assert "seed 1" in capsys.readouterr().out and '"inputs": 300' in record.read_text()
    monkeypatch.setattr(chunks.Uploads, "cancel", lambda self, upload: self._unfinished.pop(upload, None))
    assert main(arguments) == 1
    [line] = [line for line in capsys.readouterr().out.splitlines() if "--replay" in line][:1]
    file = line.split()[-1]
    assert main(["--replay", file]) == 1
    monkeypatch.undo()
    assert main(["--replay", file]) == 0
    for other in (tmp_path / "none", record):
        with pytest.raises(SystemExit, match="is not a saved finding"):
            main(["--replay", str(other)])


# ── arbitrary bytes from Hypothesis ────────────────────────────────────────────────────────────────


@pytest.mark.slow
@settings(max_examples=150)
@given(st.data())
def test_any_bytes_are_decoded_or_malformed(data: st.DataObject) -> None:
    target = Codecs(0)
    name = data.draw(st.sampled_from(sorted(target.codecs)))
    target.feed([name, data.draw(st.binary(max_size=80)), False])


@pytest.mark.slow
@settings(max_examples=150)
@given(st.binary(max_size=200), st.integers(1, 9))
def test_streams_decode_equally_in_any_pieces(stream: bytes, step: int) -> None:
    BY_NAME["banana"](0).feed([stream, 1, step])
    decoder = Decoder(Budget(64, 4, 2), lambda expression: None)
    try:
        decoder.feed(stream)
    except ProtocolViolation:
        return
    assert decoder._held <= 64 + 200


def test_the_defaults_of_each_codec_can_be_encoded() -> None:
    target = Codecs(0)
    assert Verdict(True, "decoded") in [target.feed([name, seal(b"\x90"), False]) for name in target.codecs]
