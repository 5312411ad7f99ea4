import io
import sys
from typing import Any

import pytest
from rich.console import Console
from twisted.internet.defer import CancelledError

from twisted_kv.cli.top_view import HEADER, draw_frame, open_view, write_frame
from twisted_kv.state_machine.users import ANONYMOUS, INTERNAL

MEMBER = {
    "node": 2, "endpoint": "tcp:a:1", "role": "leader", "term": 3, "voter": True, "lag": 0, "keys": 12345,
    "bytes": 2_500_000, "shards": 64, "operations_per_second": 1234.5, "stall_ms": 12.3, "pending": 1,
}  # fmt: skip
COPY = {"node": 3, "endpoint": "tcp:a:2", "role": "follower", "term": 3, "voter": False}
GROUP = {**MEMBER, "group": 100, "listed": True, "up": 2, "servers": 3, "leader": 2, "members": [MEMBER, COPY]}
FRAME: dict[str, Any] = {
    "seconds": 2.0,
    "configuration": 7,
    "groups": [{"group": "controller", "listed": True, "up": 0, "servers": None, "leader": None, "members": []}, GROUP],
    "arriving": [{"shard": 7, "from": 101, "to": 100, "bytes": 2_000_000, "total_bytes": 8_000_000}],
    "unreachable": ["tcp:c:1"],
}

BELOW = ["shard 7 moves from group 101 to 100: 2.0 of 8.0 MB", "unreachable: tcp:c:1"]


class Terminal(io.TextIOWrapper):
    def isatty(self) -> bool:
        return True


def test_without_a_terminal_frames_are_text(capfd: pytest.CaptureFixture[str]) -> None:
    with open_view() as show:
        show(FRAME, BELOW, "12:00:00")
        show(FRAME, BELOW, "12:00:02")
    lines = capfd.readouterr().out.splitlines()
    assert lines[0] == "12:00:00  configuration 7, 1 group, 1 unreachable"
    assert lines[1].split() == " ".join(HEADER).split()
    assert lines[2].split()[:4] == ["controller", "0", "no", "leader"]
    assert lines[3].split() == ["group", "100", "2", "of", "3", "3", "0", "12345", "2.5", "MB", "64", "1234", "12", "1"]
    assert lines[4].split() == ["2", "leader", "3", "0", "12345", "2.5", "MB", "64", "1234", "12", "1", "tcp:a:1"]
    assert lines[5].split() == ["3", "learner", "3", *["-"] * 7, "tcp:a:2"]
    assert lines[6] == "shard 7 moves from group 101 to 100: 2.0 of 8.0 MB"
    assert lines[7:9] == ["unreachable: tcp:c:1", ""]
    assert lines[9].startswith("12:00:02")


def test_a_removed_group_is_marked(capfd: pytest.CaptureFixture[str]) -> None:
    """It is listed as long as its servers run."""
    with open_view() as show:
        show({**FRAME, "groups": [{**GROUP, "listed": False}]}, BELOW, "12:00:00")
    output = capfd.readouterr().out
    assert "configuration 7, 0 groups" in output and "group 100, left" in output


def test_a_frame_before_the_first_answer(capfd: pytest.CaptureFixture[str]) -> None:
    nothing = {"seconds": None, "configuration": None, "groups": [], "arriving": [], "unreachable": ["tcp:c:1"]}
    with open_view() as show:
        show(nothing, BELOW, "12:00:00")
    output = capfd.readouterr().out
    assert "no controller has answered yet" in output and "unreachable: tcp:c:1" in output


def test_on_a_terminal_frames_are_replaced_and_the_last_one_stays(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("COLUMNS", "85")
    monkeypatch.setenv("TERM", "xterm")
    raw = io.BytesIO()
    terminal = Terminal(raw, encoding="utf-8")
    monkeypatch.setattr(sys, "stdout", terminal)
    with pytest.raises(CancelledError), open_view() as show:
        show(FRAME, BELOW, "12:00:00")
        show(FRAME, BELOW, "12:00:02")
        raise CancelledError  # as Ctrl-C does
    terminal.flush()
    drawn = raw.getvalue().decode()
    inside, _, after = drawn.rpartition("\x1b[?1049l")
    assert "\x1b[?1049h" in inside and "12:00:00" in inside
    assert "12:00:02" in after and "group 100" in after and "12:00:00" not in after
    assert "2.5 MB" in after and "12345" in after, "a narrow terminal cuts off endpoints, not numbers"
    assert "tcp…" in after


@pytest.mark.parametrize("is_drawn", [False, True])
def test_keys_and_users_are_plain_text(capfd: pytest.CaptureFixture[str], is_drawn: bool) -> None:
    name, shown = "[red]é\x1b[2J\n\u202e", r"[red]é\x1b[2J\n\u202e"
    row = {"key": name, "user": f"user:{name}", "gid": 100, "reads_per_second": 0.5, "writes_per_second": 120.4}
    row |= {"at": 1e6, "ms": 6000.0, "transaction": True, "operations": 1, "error": None, "unfinished": True}
    frame = FRAME | {"hot_keys": [row], "users": [row], "slow": [row | {"cause": "a locked key"}], "unmeasured": [7]}
    if is_drawn:
        Console(width=200).print(draw_frame(frame, [], ""))
    else:
        write_frame(frame, [], "")
    output = " ".join(capfd.readouterr().out.split())
    assert f"hot key 0.5 120 100 {shown} reads/s writes/s user 0.5 120 {shown} at" in output
    assert output.endswith(f"6000 100 transaction, unfinished {shown} a locked key {shown}")
    assert "no hot keys or slow calls from group 7" in output


def test_the_work_of_listeners_is_named_internal(capfd: pytest.CaptureFixture[str]) -> None:
    rates = {"reads_per_second": 0.0, "writes_per_second": 1.0}
    write_frame(FRAME | {"users": [rates | {"user": user} for user in (INTERNAL, ANONYMOUS)]}, [], "")
    assert "0 1.0 (internal) 0 1.0 (anonymous)" in " ".join(capfd.readouterr().out.split())
