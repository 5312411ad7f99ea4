"""Descriptions of messages and events for the path to a violation."""

from __future__ import annotations

from typing import Any

from twisted_kv.consensus.types import Entry
from twisted_kv.simulation.cores.model_checker.epochs import Later


def message_text(message: Any) -> str:
    """Return a message in one line: ``Kind sender→to (fields)``."""
    if isinstance(message, Later):
        return f"{message_text(message.message)} in epoch {message.epoch}"
    fields = [name for name in message.__struct_fields__ if name not in ("sender", "to")]
    text = ", ".join([f"{name} {_value_text(getattr(message, name))}" for name in fields])
    return f"{type(message).__name__} {message.sender}→{message.to} ({text})"


def _value_text(value: Any) -> str:
    if isinstance(value, tuple):
        return "[" + " ".join([_value_text(item) for item in value]) + "]"
    if isinstance(value, Entry):
        commands = [command.decode() if command.isdigit() else "change" for command in value.commands]
        return ":".join([f"{value.index}/{value.term}", *commands])
    return str(value)


def event_text(event: tuple[Any, ...]) -> str:
    """Return the description of an event, to follow the id of its node."""
    kind, *rest = event
    if kind in ("step", "late"):
        after = "after a long wait " if kind == "late" else ""
        if hasattr(rest[0], "sender"):
            return f"{after}receives {message_text(rest[0])}"
        return f"gets event {rest[0]}"
    if kind == "elapse":
        return {
            "timeout": "times out",
            "heartbeat": "sends heartbeats",
            "silence": "gets no answers for an election timeout",
        }[str(rest[0])]
    if kind == "propose":
        return f"gets command {rest[0].decode()}"
    if kind == "read":
        return f"gets read {rest[0]}"
    if kind == "follow":
        index, term = rest[0].start
        return f"learns that epoch {rest[0].members.epoch} began at {index}/{term}"
    if kind == "add":
        return f"gets the command that lets {rest[0]} vote"
    if kind == "crash":
        return "saves, crashes before it sends, and restarts" if rest[0] else "crashes and restarts"
    if kind == "rows":
        return "gets no snapshot" if rest[0] is None else f"gets a snapshot at {rest[0].index}/{rest[0].term}"
    return {
        "saved": "finishes its save",
        "compact": "writes a checkpoint and truncates its log",
        "remove": "gets the command that takes the vote of a node",
        "copy": "begins to send entries to the learners",
        "campaign": "campaigns at the beginning of its epoch",
        "wipe": "loses its disk",
        "leave": "leaves its epoch",
        "go on": "is allowed to end its epoch alone",
    }[kind]
