"""Reads the contents of data directories with the installed ``twisted-kv``, and compares the output of two versions."""

from __future__ import annotations

import base64
import hashlib
import json
import tarfile
from pathlib import Path
from typing import Any

from tests.upgrades.released_servers import answers
from twisted_kv import Configuration
from twisted_kv.blocking import Clerk, ControllerClerk

HERE = Path(__file__).resolve().parent
FILES = ("log.sqlite3", "log.sqlite3-wal", "data.sqlite3", "data.sqlite3-wal")
VOLATILE_FIELDS = ("directory", "program", "process", "files")
"""Fields of ``inspect --json`` that depend on where and when it runs."""
CHUNK_BYTES = 2**18
LONG = 1000


def on_disk(store: Path) -> dict[str, Any]:
    """Return what ``inspect`` prints about the directories in ``store``: states of replicas, log entries, sessions."""
    folders = sorted(str(folder) for folder in store.iterdir() if folder.is_dir())
    asked = [["inspect", *words] for folder in folders for words in (("--check", "--json", folder), *tables_of(folder))]
    printed = iter(answers(asked))
    return {
        Path(folder).name: {
            "replicas": [without_volatile_fields(line) for line in states],
            "entries": entries,
            "sessions": sessions,
        }
        for folder, states, entries, sessions in zip(folders, printed, printed, printed, strict=True)
    }


def tables_of(folder: str) -> tuple[tuple[str, str], ...]:
    """Return the arguments of ``inspect`` that print log entries and sessions."""
    return (folder, "entries"), (folder, "sessions")


def without_volatile_fields(state: dict[str, Any]) -> dict[str, Any]:
    """Return a line of ``inspect`` without the fields that depend on time and place."""
    return {name: value for name, value in state.items() if name not in VOLATILE_FIELDS}


def in_cluster(endpoint: str) -> dict[str, Any]:
    """Return what a running cluster answers: keys, all configurations, users and audit records."""
    with Clerk([endpoint]) as clerk, ControllerClerk([endpoint]) as admin:
        newest, users = admin.query(), admin.users()
        return {
            "keys": keys_of(clerk, len(newest.shards)),
            "configurations": [configuration(admin.query(num)) for num in range(newest.num + 1)],
            "users": [[user.name, user.admin, list(user.reads), list(user.writes)] for user in users.users],
            "audit": [json.loads(record) for record in admin.audit().records],
        }


def keys_of(clerk: Clerk, shards: int) -> dict[str, Any]:
    """Return all keys with their values, by shard and in order."""
    found: dict[str, Any] = {}
    after: dict[int, str | None] = dict.fromkeys(range(shards))
    while after:
        scans = {shard: clerk.futures.scan(shard, key, CHUNK_BYTES) for shard, key in after.items()}
        chunks = {shard: scan.result() for shard, scan in scans.items()}
        for chunk in chunks.values():
            found.update(zip(chunk.keys, map(as_json, chunk.values), strict=True))
        after = {shard: chunk.keys[-1] for shard, chunk in chunks.items() if not chunk.last}
    return found


def configuration(answer: Configuration) -> dict[str, Any]:
    """Return a configuration as JSON has it."""
    groups = {str(gid): list(endpoints) for gid, endpoints in answer.groups.items()}
    return {"num": answer.num, "shards": list(answer.shards), "groups": groups}


def as_json(value: str | bytes) -> Any:
    """Return a value as JSON: text, base64, or length and hash if it is long."""
    if len(value) > LONG:
        content = value.encode() if isinstance(value, str) else value
        return {"length": len(value), "sha256": hashlib.sha256(content).hexdigest()}
    return value if isinstance(value, str) else {"base64": base64.b64encode(value).decode()}


def missing(released: Any, today: Any, path: str = "") -> list[str]:
    """Return where ``today`` lacks or changes something of ``released``. Objects may have new fields."""
    if isinstance(released, dict) and isinstance(today, dict):
        lost = [f"{path}/{name} is missing" for name in released if name not in today]
        both = [name for name in released if name in today]
        return lost + [each for name in both for each in missing(released[name], today[name], f"{path}/{name}")]
    if isinstance(released, list) and isinstance(today, list) and len(released) == len(today):
        pairs = enumerate(zip(released, today, strict=True))
        return [each for place, (old, new) in pairs for each in missing(old, new, f"{path}/{place}")]
    return [] if released == today else [f"{path} is {str(today)[:100]}, and was {str(released)[:100]}"]


def unpacked(name: str, folder: Path) -> Path:
    """Extract an archive of this folder into ``folder / name``."""
    with tarfile.open(HERE / f"{name}.tar.xz") as tar:
        tar.extractall(folder / name, filter="tar")
    return folder / name
