"""Descriptions of messages and events."""

from typing import Any

import pytest

from twisted_kv.consensus.raft.messages import Append
from twisted_kv.consensus.types import Entry, PeerUnreachable, Position
from twisted_kv.simulation.cores.model_checker.model import event_text, message_text

APPEND = Append(1, 2, 3, 1, 1, 0, (Entry(2, 3), Entry(3, 3, (b"1", b"2"))))


def test_messages_are_described_in_one_line() -> None:
    text = message_text(APPEND)
    assert text == "Append 1→2 (term 3, prev_index 1, prev_term 1, commit 0, entries [2/3 3/3:1:2])"


@pytest.mark.parametrize(
    ("event", "text"),
    [
        (("step", APPEND), f"receives {message_text(APPEND)}"),
        (("late", APPEND), f"after a long wait receives {message_text(APPEND)}"),
        (("step", PeerUnreachable(2)), "gets event PeerUnreachable(node=2)"),
        (("propose", b"1"), "gets command 1"),
        (("read", 1), "gets read 1"),
        (("elapse", "timeout"), "times out"),
        (("crash", False), "crashes and restarts"),
        (("crash", True), "saves, crashes before it sends, and restarts"),
        (("rows", Position(2, 1)), "gets a snapshot at 2/1"),
        (("rows", None), "gets no snapshot"),
        (("saved",), "finishes its save"),
        (("compact",), "writes a checkpoint and truncates its log"),
    ],
)
def test_events_are_described(event: tuple[Any, ...], text: str) -> None:
    assert event_text(event) == text
