"""Creates the archive of ``debug bundle``: status, events, configurations and versions, without any stored data.

Status and events are filtered field by field. Numbers are always copied. Strings and lists are copied only from fields
that are known to contain no key, value or secret. Other fields, such as a newer server's fields, are left out and
listed in the manifest.

The files' names, order and timestamps are fixed, so that equal contents give equal archives.
"""

import gzip
import io
import json
import os
import platform
import sqlite3
import sys
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final
lazy from importlib.metadata import PackageNotFoundError, version

import msgspec

from twisted_kv._version import __version__
from twisted_kv.common.codec import FORMAT_VERSION
from twisted_kv.common.constants import CONTROLLERS_VARIABLE
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.state_machine.configuration import Configuration

CONFIGURATIONS_MAX: Final = 100
FOLDER: Final = "twisted-kv-debug"
PREFIX: Final = "TWISTED_KV_"
PACKAGES: Final = ("twisted", "zope.interface", "msgspec", "sqlite-utils", "click", "rich", "pyopenssl", "cryptography")

FINDINGS: Final = frozenset(ClusterReport.__struct_fields__) - {"controller", "groups", "config", "joining", "spares"}
"""The report fields that this program computes, and that therefore contain no unknown server fields."""
SAFE_TEXT_FIELDS: Final = frozenset(("role", "kind", "endpoint", "cluster", "phase", "version", "group"))
SAFE_CONTAINER_FIELDS: Final = frozenset(
    (
        "controller",
        "groups",
        "config",
        "joining",
        "spares",
        "shards",
        "arriving",
        "pending",
        "members",
        "learners",
        "lagging",
        "gone",
        "open_moves",
    )
)
"""Fields that may contain lists, or objects whose keys are gids."""

SAFE_EVENT_FIELDS: Final = frozenset(
    (
        "time",
        "level",
        "event",
        "system",
        "failure",
        "line",
        "error",
        "reason",
        "why",
        "service",
        "version",
        "kind",
        "role",
        "phase",
        "address",
        "endpoint",
        "peer",
        "path",
        "option",
        "chore",
        "consensus",
    )
)
"""Text fields of events (docs/reference/logs.md) that are known to contain no key, value or secret."""

ALWAYS_LEFT_OUT: Final = {
    "keys and values": "never collected; there are only their numbers and sizes",
    "secrets": "no file is read; of environment variables, only the list of controllers is copied with its value",
    "logs": "they stay on the servers; of the last events there are numbers and known texts",
}


def make_bundle(
    report: Mapping[str, Any],
    configurations: Sequence[Configuration] | None,
    events: Mapping[str, Sequence[str] | None],
    options: Mapping[str, Any],
    environment: Mapping[str, str],
    taken_at: str,
    hosts: Mapping[str, Any] | None = None,
) -> dict[str, bytes]:
    """Return the bundle's files as a dict of names and contents, with the manifest first.

    Args:
        report: a ``ClusterReport`` as plain values, so that fields unknown to this version can be filtered too.
        configurations: the latest configurations, oldest first, or None if no quorum of the controllers answered.
        events: maps each endpoint to that server's latest events as JSON objects, or to None if it did not respond.
        options: the command's options, which must contain no secret.
        hosts: the overview of the hosts as plain values, or None if there is none. It contains no token or secret.
    """
    left_out = dict(ALWAYS_LEFT_OUT)
    unknown: set[str] = set()
    files = {
        "status.json": ("status of every controller and group member that answered", _safe_fields(report, unknown)),
        "versions.json": ("versions of twisted-kv, its libraries, Python, SQLite and the system", versions()),
        "environment.json": (
            "options and environment variables of the command",
            {**options, "variables": _variables(environment)},
        ),
    }
    if hosts is not None:
        files["hosts.json"] = ("the hosts, their servers, the steps of the placement, and its history", hosts)
    if configurations is None:
        left_out["configurations"] = (
            "no quorum of the controllers answered; status.json has the newest one of any controller"
        )
    else:
        title = f"last configurations, up to {CONFIGURATIONS_MAX}, one per line, with owner and source of each shard"
        files["configurations.jsonl"] = (title, [configuration_fields(each) for each in configurations])
    title = "last events of every server that answered, one per line, without their messages"
    kept = [event for at, lines in events.items() for event in _safe_events(at, lines or (), unknown)]
    files["events.jsonl"] = (title, kept)
    if silent := [endpoint for endpoint, lines in events.items() if lines is None]:
        left_out["events"] = "no answer from " + ", ".join(silent)
    if unknown:
        left_out["fields"] = "may contain keys or secrets: " + ", ".join(sorted(unknown))
    manifest = {
        "format": 1,
        "taken_at": taken_at,
        "files": {name: what for name, (what, _) in sorted(files.items())},
        "left_out": left_out,
        "unreachable": list(report["unreachable"]),
    }
    contents = {"manifest.json": _json(manifest)}
    for name, (_, value) in sorted(files.items()):
        contents[name] = b"".join(map(_line, value)) if name.endswith(".jsonl") else _json(value)
    return contents


def configuration_fields(configuration: Configuration) -> dict[str, Any]:
    """Return a configuration as a dict, including which group has each shard's data and where the data came from."""
    return {
        "num": configuration.num,
        "shards": list(configuration.shards),
        "groups": {str(gid): list(endpoints) for gid, endpoints in configuration.groups.items()},
        "joined": {str(member.gid): member.joined for member in configuration.members},
        "former": [[left.gid, left.joined, list(left.endpoints)] for left in configuration.former],
        "holders": msgspec.to_builtins(configuration.holders),
        "sources": msgspec.to_builtins(configuration.sources),
    }


def versions() -> dict[str, Any]:
    """Return the versions of twisted-kv, its libraries, Python, SQLite and the operating system."""
    with closing(sqlite3.connect(":memory:")) as memory:
        options = sorted(row[0] for row in memory.execute("PRAGMA compile_options"))
    return {
        "twisted-kv": __version__,
        "format": FORMAT_VERSION,
        "packages": {name: _version(name) for name in PACKAGES},
        "python": platform.python_version(),
        "implementation": platform.python_implementation(),
        "sqlite": sqlite3.sqlite_version,
        "sqlite_compile_options": options,
        "system": platform.system(),
        "release": platform.release(),
        "machine": platform.machine(),
        "processors": os.cpu_count(),
        "byteorder": sys.byteorder,
    }


def write(path: Path, contents: Mapping[str, bytes]) -> None:
    """Write the archive, readable by its owner only.

    Raises:
        FileExistsError: the path exists, and was not changed.
        OSError: the archive could not be written; nothing is left of it.
    """
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for name, data in contents.items():
            member = tarfile.TarInfo(f"{FOLDER}/{name}")
            member.size, member.mode = len(data), 0o600
            tar.addfile(member, io.BytesIO(data))
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        try:
            file.write(gzip.compress(archive.getvalue(), mtime=0))
            file.flush()
        except OSError:
            path.unlink()
            raise


def summary_lines(path: Path, contents: Mapping[str, bytes]) -> list[str]:
    """Return a summary as lines of text."""
    manifest = json.loads(contents["manifest.json"])
    return [
        f"wrote {path}, readable by you only; check it before you send it",
        *(f"{name}: {what}" for name, what in manifest["files"].items()),
        *(f"left out: {what}: {why}" for what, why in manifest["left_out"].items()),
        *(f"unreachable: {endpoint}" for endpoint in manifest["unreachable"]),
    ]


def _safe_fields(value: Any, unknown: set[str], name: str = "") -> Any:
    """Return a value without unsafe fields, whose names are added to ``unknown``."""
    if isinstance(value, Mapping):
        kept = {}
        for field, each in value.items():
            # A gid is not the name of a field: its value is judged by the field that contains the gid.
            inner = name if name == "groups" and str(field).isdigit() else str(field)
            if not name and field in FINDINGS:
                kept[field] = each
            elif _is_safe_field(inner, each):
                kept[field] = _safe_fields(each, unknown, inner)
            else:
                unknown.add(inner)
        return kept
    if isinstance(value, list | tuple):
        return [_safe_fields(each, unknown, name) for each in value]
    return value


def _safe_events(endpoint: str, lines: Sequence[str], unknown: set[str]) -> Iterator[dict[str, Any]]:
    """Yield events with their safe fields; the names of all others are added to ``unknown``."""
    for line in lines:
        try:
            event = json.loads(line)
        except ValueError, RecursionError:
            continue
        if isinstance(event, dict):
            unknown |= {name for name, field in event.items() if not _is_safe_event_field(name, field)}
            kept = {name: field for name, field in event.items() if _is_safe_event_field(name, field)}
            yield {"endpoint_asked": endpoint, **kept}


def _is_safe_event_field(name: str, field: Any) -> bool:
    figures = field if isinstance(field, list) else [field]
    return name in SAFE_EVENT_FIELDS or all(isinstance(figure, int | float | None) for figure in figures)


def _is_safe_field(name: str, value: Any) -> bool:
    if isinstance(value, str | bytes):
        return name in SAFE_TEXT_FIELDS
    return name in SAFE_CONTAINER_FIELDS if isinstance(value, Mapping | list | tuple) else True


def _variables(environment: Mapping[str, str]) -> dict[str, Any]:
    ours = sorted(name for name in environment if name.startswith(PREFIX))
    return {name: environment[name] if name == CONTROLLERS_VARIABLE else "(left out)" for name in ours}


def _version(package: str) -> str | None:
    try:
        return version(package)
    except PackageNotFoundError:
        return None


def _json(value: Any) -> bytes:
    return json.dumps(value, indent=1, ensure_ascii=False, default=str).encode() + b"\n"


def _line(value: Any) -> bytes:
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode() + b"\n"
