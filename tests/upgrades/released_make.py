"""Writes the fixtures of this folder. They are what the released version writes, so they are never written by another.

Run it by the interpreter of an environment in which the released commit is installed from its work tree::

    git worktree add ../released 1e0e027
    python3 -m venv ../released/.venv && ../released/.venv/bin/pip install -e '../released[test]'
    PYTHONSAFEPATH=1 PYTHONPATH=$PWD/../released:$PWD ../released/.venv/bin/python -m tests.upgrades.released_make

With a version as its argument, it writes only ``interface_VERSION.json``, from the installed work tree of that version.
"""

from __future__ import annotations

import base64
import gzip
import json
import re
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Coroutine
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
from twisted.internet.defer import Deferred

import twisted_kv
from tests.upgrades.released_contents import FILES, HERE, configuration, in_cluster, on_disk
from tests.upgrades.released_messages import json_values, sealed_messages
from tests.upgrades.released_servers import NOBODY, answers, served
from tests.upgrades.renamed_classes import RENAMED

RELEASED = "1e0e027"
LARGE = "".join(f"{number} " for number in range(60_000))
"""Too large for one message, and for one write of a backup."""
KEYS: dict[str, str | bytes] = {
    **{f"text/{number}": f"value {number}" for number in range(30)},
    "empty": "",
    "schlüssel/🔑": "значение 🔒",
    "bytes": bytes(range(256)),
    "large": LARGE,
}
LATE = {f"late/{number}": "in the log only" for number in range(3)}
LINE_CHARACTERS = 262_144
CHECKPOINT_SECONDS = 1.0


def main() -> None:
    """Write all fixtures."""
    check_version()
    RENAMED.clear()
    write_json("messages", {"sealed": sealed_messages(), "json": json_values()})
    write_stores()
    write_backup()
    write_interface()
    write_programs()


def write_stores() -> None:
    """Write data directories, and what is in them."""
    listed = {}
    for name, write in STORES.items():
        with tempfile.TemporaryDirectory() as folder:
            store = Path(folder, name)
            store.mkdir()
            contents = write(store)
            write_archive(name, files_of(store))
            listed[name] = {"disk": on_disk(store), "cluster": contents}
    write_json("stores", listed)


def check_version() -> None:
    """Refuse to write what another version than the released one would write."""
    git = ["git", "-C", str(released_tree())]
    commit = subprocess.run([*git, "rev-parse", "HEAD"], capture_output=True, text=True, check=True).stdout
    changed = subprocess.run([*git, "status", "--porcelain", "-uno"], capture_output=True, text=True, check=True).stdout
    if not commit.startswith(RELEASED) or changed:
        sys.exit(f"installed is {commit[:7]}{' with changes' if changed else ''}, and the released version {RELEASED}")
    sys.stdout.write(f"written by {RELEASED}\n")


def released_tree() -> Path:
    """Return the work tree from which twisted_kv is installed."""
    return Path(twisted_kv.__file__).parents[1]


def write_json(name: str, value: Any) -> None:
    """Write a readable fixture."""
    path = HERE / f"{name}.json"
    text = json.dumps(value, indent=1, ensure_ascii=False)
    text = re.sub(r"\[[^][{}]*\]", lambda found: " ".join(found[0].split()), text)
    assert json.loads(text) == json.loads(json.dumps(value))
    path.write_text(text + "\n")
    sys.stdout.write(f"{path.name}: {path.stat().st_size} bytes\n")


# ── data directories ───────────────────────────────────────────────────────────────────────────────


def write_node(store: Path, *options: str) -> dict[str, Any]:
    """A kv-node that was killed: three configurations, users, sessions, a checkpoint, and entries behind it."""
    from twisted_kv.blocking import Clerk, ControllerClerk

    with served(store / "kv", "--log-bytes-max", "4000", *options) as server:
        with Clerk([server.endpoint]) as clerk, ControllerClerk([server.endpoint]) as admin:
            for key, value in KEYS.items():
                clerk.put(key, value)
            for piece in ("one", "two", "three"):
                clerk.append("appended", piece)
            clerk.append("once", "one")
            sent = {"kv_write": last_command(store / "kv" / "group")}
            clerk.put("hashed", "long enough to have a row of its own as an answer " * 100)
            clerk.put_hash("hashed", "x")
            clerk.put("deleted", "v")
            clerk.delete("deleted")
            admin.leave([1])
            admin.join({1: [server.endpoint]})
            admin.set_user("root", admin=True)
            sent["ctl_change"] = last_command(store / "kv" / "controller")
            with ControllerClerk([server.endpoint]) as other:
                for number in range(20):
                    other.set_user(f"user{number}", reads=["text/", f"{number}/" + "long/" * 50])
            answers([["user", "set", "writer", "--writes", "text/", "--new-secret", "--json"]], server.endpoint)
            time.sleep(CHECKPOINT_SECONDS)
            answers([["user", "remove", "user0"]], server.endpoint)
            for key, value in LATE.items():
                clerk.put(key, value)
            clerk.append("appended", "four")
            contents = in_cluster(server.endpoint)
        server.kill()
    return {**contents, "sent": sent}


def last_command(replica: Path) -> dict[str, Any]:
    """Return the last command in a replica's log as the client sent it, and the index of its entry."""
    with closing(sqlite3.connect(replica / "log.sqlite3")) as connection:
        [entry] = connection.execute("SELECT entry FROM entries ORDER BY idx DESC LIMIT 1").fetchone()
    index, _, commands = msgspec.msgpack.decode(entry[5:])
    return {"idx": index, "bytes": base64.b64encode(commands[-1]).decode()}


def write_paxos(store: Path) -> dict[str, Any]:
    """Write the same as ``write_node`` with Paxos."""
    return write_node(store, "--consensus", "paxos")


def write_moving(store: Path) -> dict[str, Any]:
    """Write a controller and two groups that were killed while half of the shards moved between the groups.

    The source group is stopped before the target is started, so no shard arrives.
    """
    from twisted_kv.blocking import Clerk, ControllerClerk

    single_member = ["--node", "1", "--peer", f"1={NOBODY}"]
    with served(store / "controller", *single_member, "--shards", "8", service="kv-controller") as controller:
        member = [*single_member, "--controller", controller.endpoint]
        with Clerk([controller.endpoint]) as clerk, ControllerClerk([controller.endpoint]) as admin:
            with served(
                store / "100", "--gid", "100", "--log-bytes-max", "2000", *member, service="kv-group"
            ) as source:
                admin.join({100: [source.endpoint]})
                for number in range(40):
                    clerk.put(f"key/{number}", f"value {number} " * 10)
                contents = in_cluster(controller.endpoint)
                admin.join({101: [NOBODY]})
                while not any(event.get("phase") == "handing" for event in source.events):
                    time.sleep(CHECKPOINT_SECONDS)
                for number in range(40):
                    clerk.append(f"key/{number}", "more")
                time.sleep(CHECKPOINT_SECONDS)
                contents["keys"] = {key: clerk.get(key) for key in contents["keys"]}
                contents["configurations"].append(configuration(admin.query()))
                source.kill()
            with served(store / "101", "--gid", "101", "--log-bytes-max", "100", *member, service="kv-group") as target:
                while not any(event.get("phase") == "pulling" for event in target.events):
                    time.sleep(CHECKPOINT_SECONDS)
                time.sleep(CHECKPOINT_SECONDS)
                target.kill()
        controller.kill()
    return contents


def write_backup() -> None:
    """Write a backup of a kv-node. One of its files ends in an empty line: the released version adds one after a large
    value."""
    from twisted_kv.blocking import Clerk

    with tempfile.TemporaryDirectory() as folder:
        backup = Path(folder, "backup")
        with served(Path(folder, "kv")) as server:
            with Clerk([server.endpoint]) as clerk:
                for key, value in {**KEYS, "large": "x" * LINE_CHARACTERS}.items():
                    clerk.put(key, value)
            answers([["backup", str(backup), "--json"]], server.endpoint)
            keys = in_cluster(server.endpoint)["keys"]
        files = sorted(backup.iterdir())
        assert any(gzip.decompress(file.read_bytes()).endswith(b"\n\n") for file in files if file.suffix == ".gz")
        write_archive("backup", {file.name: file for file in files})
    write_json("backup", keys)


def write_interface() -> None:
    """Write the names that users and their programs use."""
    from tests.upgrades.list_public_names import FIRST_PATHS, imports, interface
    from tests.upgrades.list_server_answers import commands, files, login_names, remote_names, series, tls_node
    from twisted_kv.transport import chunks, wire

    verbs = [value for module in (wire, chunks) for name, value in vars(module).items() if name.isupper()]
    verbs = [verb for verb in verbs if isinstance(verb, str)]
    verbs += [f"peer_{verb}" for verb in verbs if verb.startswith("ctl_")]
    listed = {"imports": imports(FIRST_PATHS), **interface()}
    assert [*listed["imports"]] == FIRST_PATHS
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with served(folder / "kv", "--web", "tcp:0:interface=127.0.0.1") as node, tls_node(folder) as closed:
            listed["typed"] = commands(node, folder / "kv", folder)
            listed["series"] = series(node)
            listed["remote"], listed["login"] = in_reactor(remote_names(node.endpoint, verbs), login_names(closed))
        listed["files"] = files(folder / "kv" / "group")
    write_json("interface", listed)


def write_later_interface(version: str) -> None:
    """Write the names of a version after 0.1, as far as they can be listed without a server."""
    from tests.upgrades.list_public_names import documented, imports, interface, printed_fields, script_functions

    paths = [*documented((released_tree() / "docs/reference/api.md").read_text())]
    listed = {"imports": imports(paths), "scripts": script_functions(), "printed": printed_fields(), **interface()}
    assert listed["imports"].keys() == set(paths)
    write_json(f"interface_{version}", listed)


def write_programs() -> None:
    """Write all Python examples of the released documents to one page."""
    tree = released_tree()
    parts = ["# Python examples of the released documents\n"]
    for page in ("README.md", "docs/clients.md", "docs/testing.md", "docs/protocol.md"):
        examples = re.findall(r"^```python\n.*?^```$", (tree / page).read_text(), re.DOTALL | re.MULTILINE)
        parts += [f"## {page}\n", *[f"{example}\n" for example in examples]]
    (HERE / "programs.md").write_text("\n".join(parts))


def in_reactor(*work: Coroutine[Any, Any, Any]) -> list[Any]:
    """Run coroutines in the reactor, once in a process, and return their results."""
    from twisted.internet import reactor
    from twisted.internet.defer import gatherResults
    from twisted.python.failure import Failure

    results: list[Any] = []
    done = gatherResults([Deferred.fromCoroutine(each) for each in work], consumeErrors=True)
    done.addBoth(results.append).addBoth(lambda _: reactor.callLater(0, reactor.stop))
    reactor.run()
    [result] = results
    if isinstance(result, Failure):
        result.raiseException()
    return result


STORES: dict[str, Callable[[Path], dict[str, Any]]] = {
    "node": write_node,
    "paxos": write_paxos,
    "moving": write_moving,
}


def files_of(store: Path) -> dict[str, Path]:
    """Return the SQLite files of all replicas below ``store``, by their names in it."""
    replicas = sorted(file.parent for file in store.rglob("log.sqlite3"))
    found = [replica / name for replica in replicas for name in FILES if (replica / name).exists()]
    return {str(file.relative_to(store)): file for file in found}


def write_archive(name: str, files: dict[str, Path]) -> None:
    """Pack files, without names or times of the machine that wrote them."""
    path = HERE / f"{name}.tar.xz"
    with tarfile.open(path, mode="w:xz") as tar:
        for inside, file in files.items():
            entry = tarfile.TarInfo(inside)
            entry.size, entry.mode = file.stat().st_size, 0o600
            with file.open("rb") as content:
                tar.addfile(entry, content)
    sys.stdout.write(f"{path.name}: {path.stat().st_size} bytes\n")


if __name__ == "__main__":
    if sys.argv[1:]:
        write_later_interface(sys.argv[1])
    else:
        main()
