"""The present version reads the log commands, stored state and messages of the first release.

``messages.json`` contains examples that it has encoded, and is never written again. An array may only get new fields at
its end, with a default value.
"""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.upgrades.renamed_classes import RENAMED, name_today, today
from twisted_kv.common.codec import Malformed
from twisted_kv.state_machine.replay.old_commands import OLD_MARK, decode_old
from twisted_kv.transport.peer_messages import ROWS_ANSWER

MESSAGES = json.loads(Path(__file__).with_name("messages.json").read_text())
OF_OLD_SERVERS = ("Hello", "Step", "Install", "PullAnswer", "RowsAnswer")
"""Only servers of one format exchange these."""
SEALED = {name: each for name, each in MESSAGES["sealed"].items() if name.rpartition(":")[2] not in OF_OLD_SERVERS}
STORED = MESSAGES["json"]
HEADER_BYTES = 5
EXAMPLES = [
    pytest.param(
        name, codec, base64.b64decode(example["bytes"]), id=f"{name.rpartition('.')[2]}-{codec.rpartition(':')[2]}"
    )
    for name, message in SEALED.items()
    for example in message["examples"]
    for codec in example["codecs"]
]


def test_there_are_examples_of_every_tag() -> None:
    found = {tag for _, _, content in (each.values for each in EXAMPLES) for tag in texts(plain(content))}
    assert {message["tag"] for message in SEALED.values()} - {None} <= found


@pytest.mark.parametrize("name", SEALED)
def test_fields_keep_their_places(name: str) -> None:
    kind, released = today(name), SEALED[name]
    fields = [name_today(f"{name}.{field}").rpartition(".")[2] for field in released["fields"]]
    assert kind.__struct_config__.array_like
    assert kind.__struct_config__.tag == released["tag"]
    assert list(kind.__struct_fields__[: len(fields)]) == fields


@pytest.mark.parametrize(("name", "codec", "content"), EXAMPLES)
def test_a_released_message_is_read_and_written_again(name: str, codec: str, content: bytes) -> None:
    reader = today(codec)
    message = reader.decode(content)
    assert isinstance(message[0] if isinstance(message, tuple) else message, today(name))
    assert changes(message, plain(content)) == []
    assert lost(plain(content), plain(reader.encode(message))) == []


def test_a_released_chunk_of_a_shard_is_read_from_a_converted_log() -> None:
    examples = MESSAGES["sealed"]["twisted_kv.machines.commands:Install"]["examples"]
    contents = [base64.b64decode(example["bytes"]) for example in examples]
    assert contents and not [each for each in contents if changes(decode_old(OLD_MARK + each[1:]), plain(each))]


def test_the_released_version_sends_no_snapshot_that_is_installed() -> None:
    for example in MESSAGES["sealed"]["twisted_kv.transport.wire:RowsAnswer"]["examples"]:
        with pytest.raises(Malformed):
            ROWS_ANSWER.decode(base64.b64decode(example["bytes"]))


@pytest.mark.parametrize(("name", "text"), [(name, text) for name, texts in STORED.items() for text in texts])
def test_released_state_is_read_and_written_again(name: str, text: str) -> None:
    value = msgspec.json.decode(text, type=today(name))
    assert changes(value, json.loads(text)) == []
    assert lost(json.loads(text), json.loads(msgspec.json.encode(value))) == []


def test_renames_are_followed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(RENAMED, "kv.old", "kv.new")
    monkeypatch.setitem(RENAMED, "kv.old:Write", "kv.log:Put")
    monkeypatch.setitem(RENAMED, "kv.old:Write.caller", "kv.log:Put.user")
    names = ["kv.old:Read", "kv.older:Read", "kv.old:Write", "kv.old:Writer", "kv.old:Write.key", "kv.old:Write.caller"]
    today = ["kv.new:Read", "kv.older:Read", "kv.log:Put", "kv.new:Writer", "kv.log:Put.key", "kv.log:Put.user"]
    assert list(map(name_today, names)) == today


def plain(content: bytes) -> Any:
    """Return the arrays and values of a sealed message."""
    return msgspec.msgpack.decode(content[HEADER_BYTES:])


def texts(value: Any) -> set[str]:
    """Return all text in a plain value."""
    if isinstance(value, list):
        return {text for each in value for text in texts(each)}
    return {value} if isinstance(value, str) else set()


def changes(value: Any, released: Any, path: str = "") -> list[str]:
    """Return where a decoded value differs from what was encoded, or has a new field without its default."""
    if isinstance(value, msgspec.Struct):
        fields, config = msgspec.structs.fields(value), value.__struct_config__
        if config.array_like:
            places = released if config.tag is None else released[1:]
            pairs = dict(zip((field.name for field in fields), places, strict=False))
        else:
            pairs = {field.name: released[field.encode_name] for field in fields if field.encode_name in released}
        found = [each for name, old in pairs.items() for each in changes(getattr(value, name), old, f"{path}.{name}")]
        new = [field for field in fields if field.name not in pairs]
        return found + [f"{path}.{field.name} is new" for field in new if getattr(value, field.name) != default(field)]
    if isinstance(value, tuple) and len(value) == len(released):
        pairs = enumerate(zip(value, released, strict=True))
        return [each for place, (new, old) in pairs for each in changes(new, old, f"{path}[{place}]")]
    if isinstance(value, bytes) and isinstance(released, str):
        released = base64.b64decode(released)
    return [] if value == released else [f"{path} is {value!r}, and was {released!r}"]


def default(field: Any) -> Any:
    """Return the default of a field."""
    return field.default if field.default is not msgspec.NODEFAULT else field.default_factory()


def lost(released: Any, again: Any, path: str = "") -> list[str]:
    """Return what a value lacks when today's program encodes it: arrays may have grown at their ends."""
    if isinstance(released, list) and isinstance(again, list) and len(released) <= len(again):
        pairs = enumerate(zip(released, again, strict=False))
        return [each for place, (old, new) in pairs for each in lost(old, new, f"{path}[{place}]")]
    if isinstance(released, dict) and isinstance(again, dict) and released.keys() <= again.keys():
        return [each for name, old in released.items() for each in lost(old, again[name], f"{path}.{name}")]
    return [] if released == again else [f"{path} is {again!r}, and was {released!r}"]
