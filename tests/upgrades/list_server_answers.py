"""Lists what a running kv-node answers to commands, to remote calls and at ``/metrics``.

Used by ``write_interface.py`` with the released version, and by the tests with today's. Names and kinds of values are
listed, not the values, which differ from run to run.
"""

from __future__ import annotations

import json
import re
import urllib.request
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tests.upgrades.plain_pb_client import Call, call
from tests.upgrades.released_servers import NOBODY, Server, run_commands, served

LINES: Final = '{"key": "bytes", "value_base64": "AP8="}\n{"key": "{tag}text", "value": "v"}\n'
COMMANDS: Final = """
    put a text
    append a more
    get a
    get absent
    get absent --exists
    puthash a x
    get a --json
    get absent --json
    put b text --json
    append b more --json
    puthash b x --json
    delete b --json
    delete absent
    load LINES --json
    get bytes --json
    dump
    query --json
    query -5
    plan join 2=NOBODY --json
    plan leave 1 --json
    plan move 3 1 --json
    join 1=NODE --json
    leave 9 --json
    move 3 1 --json
    move 3 77
    readdress 1=NODE --json
    probe NODE --json
    user set bob --reads a/ --new-secret --json
    user list --json
    user remove bob --json
    audit --json
    status --json
    top --once --interval 0.1 --json
    shard explain a --json
    hash --json
    bench --clients 2 --seconds 0.1 --json
    backup BACKUP --json
    restore BACKUP --merge --json
    debug bundle BUNDLE --json
    inspect DATA --check --json
    status --controller NOBODY --timeout 0.2
    nonsense
"""
"""Words in capitals are replaced by endpoints and paths."""
CALLS: Final[Sequence[tuple[str, dict[str, Any]]]] = (
    ("put", {"key": "k", "value": "v"}),
    ("append", {"key": "k", "value": "w"}),
    ("append", {"key": "k", "value": b"w"}),
    ("get", {"key": "k"}),
    ("get", {"key": ""}),
    ("get", {"key": 0}),
    ("put_hash", {"key": "k", "value": "x"}),
    ("delete", {"key": "k"}),
    ("join", {"groups": {1: [NOBODY]}}),
    ("leave", {"gids": [9]}),
    ("move", {"shard": 3, "gid": 77}),
    ("move", {"shard": -3, "gid": 1}),
    ("readdress", {"gid": 77, "endpoints": [NOBODY]}),
    ("query", {"num": -1}),
    ("query", {"num": -7}),
    ("status", {}),
    ("loads", {}),
    ("no_such_name", {}),
)
NO_NAME: Final = "there is no remote name"
"""Released commands recognize by this text a server that they cannot ask."""


@contextmanager
def tls_node(folder: Path) -> Iterator[str]:
    """Run a kv-node with TLS; yield a client endpoint that trusts its authority."""
    certificates = folder / "papers"
    [made] = run_commands([["certs", "node/1", "--out", str(certificates)]])
    assert made.status == 0, made.errors
    options = [
        f"--tls-{name}={certificates / file}"
        for name, file in (("ca", "ca.pem"), ("cert", "node-1.pem"), ("key", "node-1.key"))
    ]
    with served(folder / "closed", *options) as node:
        yield f"tls:localhost:{node.endpoint.rpartition(':')[2]}:trustRoots={certificates}"


def commands(node: Server, data: Path, folder: Path) -> dict[str, Any]:
    """Return for each command its exit status, and what it prints: text as it is, of JSON the fields."""
    (folder / "lines").write_text(LINES)
    paths = {name: str(folder / name.lower()) for name in ("LINES", "BACKUP", "BUNDLE")}
    real = {"NODE": node.endpoint, "NOBODY": NOBODY, "DATA": str(data), **paths}
    lines = [line.strip() for line in COMMANDS.strip().splitlines()]
    typed = [re.sub(r"[A-Z]{4,}", lambda found: real[found[0]], line).split() for line in lines]
    found: dict[str, Any] = {}
    for line, ended in zip(lines, run_commands(typed, node.endpoint), strict=True):
        found[line] = {"status": ended.status}
        if "--json" in line:
            found[line]["fields"] = fields([json.loads(each) for each in ended.output.splitlines()])
        elif ended.status == 0:
            found[line]["output"] = ended.output
    return found


def fields(value: Any) -> Any:
    """Return a JSON value with types instead of texts and numbers, and one merged element instead of a list."""
    match value:
        case dict():
            return {re.sub(r"\d{4,}", "PORT", name): fields(each) for name, each in value.items()}
        case list():
            return [merged(map(fields, value))] if value else []
        case None:
            return None
        case bool():
            return "bool"
        case int() | float():
            return "number"
    return "text"


def merged(values: Iterable[Any]) -> Any:
    """Return all fields that occur in any of the values."""
    found: Any = None
    for value in values:
        if isinstance(value, dict) and isinstance(found, dict):
            found = {**found, **{name: merged((found.get(name), each)) for name, each in value.items()}}
        elif value not in (None, []):
            found = value
    return found


async def remote_names(endpoint: str, verbs: Sequence[str]) -> dict[str, Any]:
    """Return what plain calls answer, by the error's ``remoteType`` or the kind of the value; and which verbs exist."""
    calls: list[Call] = [*[(name, (), keywords) for name, keywords in CALLS], *[(verb, (b"",), {}) for verb in verbs]]
    answers = await call(endpoint, calls)
    plain = [
        [name, {word: str(value) for word, value in keywords.items()}, kind_of(answer)]
        for (name, keywords), answer in zip(CALLS, answers, strict=False)
    ]
    sealed = zip(verbs, answers[len(CALLS) :], strict=True)
    return {"plain": plain, "sealed": sorted(verb for verb, answer in sealed if NO_NAME not in str(answer))}


async def login_names(endpoint: str) -> list[Any]:
    """Return what a server with TLS answers to a login without a certificate."""
    calls: list[Call] = [("login", ("nobody", bytes(16)), {}), ("login_prove", (bytes(32),), {})]
    return [kind_of(answer) for answer in await call(endpoint, calls)]


def kind_of(answer: Any) -> Any:
    """Return the type of an error, or the fields of a plain value."""
    if isinstance(answer, Exception):
        return getattr(answer, "remoteType", b"").decode() + (f": {NO_NAME}" if NO_NAME in str(answer) else "")
    return "nothing" if answer is None else fields(json.loads(json.dumps(answer, default=str)))


def series(node: Server) -> dict[str, list[str]]:
    """Return the series at ``/metrics`` with the names of their labels."""
    port = node.event("web_listening")["address"].partition("port=")[2].rstrip(")")
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
        lines = [line for line in answer.read().decode().splitlines() if not line.startswith("#")]
    found = [re.match(r"(\w+)(?:\{(.*)\})?", line) for line in lines]
    return {each[1]: re.findall(r'(\w+)="', each[2] or "") for each in found if each}
