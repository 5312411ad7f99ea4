import gzip
import json
import stat
import tarfile
from pathlib import Path
from typing import Any

import pytest

from tests.support.controller_machine import JOIN_1, JOIN_2, Controller
from twisted_kv.operations.admin.debug_bundle import configuration_fields, make_bundle, summary_lines, versions, write
from twisted_kv.operations.cluster_status.report import ClusterReport
from twisted_kv.state_machine.controller_commands import Leave

MEMBER = {
    "node": 1,
    "gid": 100,
    "kind": "group",
    "role": "leader",
    "voter": True,
    "keys": 7,
    "cluster": "c" * 32,
    "endpoint": "tcp:g:1",
    "leader": None,
    "lagging": [3],
    "pending": [{"shard": 1, "num": 2, "phase": "pulling", "gid": 3, "bytes": 5}],
}
REPORT: dict[str, Any] = {
    "controller": [{"node": 1, "kind": "controller", "endpoint": "tcp:c:1"}],
    "groups": {100: [MEMBER]},
    "config": {"num": 3, "shards": [100, 0], "groups": {100: ["tcp:g:1"]}},
    "left": {7: "needed"},
    "strangers": [{"endpoint": "tcp:g:3", "listed": 100, "gid": 7}],
    "unserved": [{"group": "controller", "servers": 3, "voters": 1, "leader": True}],
    "not_joined": {8: ["tcp:w:1"]},
    "unconfirmed": True,
    "foreign": {"tcp:f:1": "5f00"},
    "missing_addresses": {100: 3},
    "without_room": [{"group": 100, "node": 2}],
    "ownerless": 1,
    "gone": {100: [3]},
    "failed_reads": [{"shards": [3], "error": "the call timed out"}],
    "stalled_moves": [{"waits_for": 7, "data_at": 100, "is_served": True, "can_cancel": True, "shards": [1]}],
    "ahead": {100: 4},
    "joining": [{"group": 100, "node": 4, "endpoint": "tcp:g:4", "behind": None}],
    "spares": [{"group": 100, "node": 5, "endpoint": "tcp:g:5", "spare": True}],
    "other_controllers": ["tcp:o:1"],
    "moved": [{"group": 100, "node": 3, "endpoint": "tcp:m:1"}],
    "alone": [100],
    "backups": {"target": "/backups", "keep": 7, "archive": {"lag_seconds": 2.0}},
    "cut_off": [100],
    "certificates": {"tcp:g:2": "its certificate has expired"},
    "unreached": [{"group": 100, "node": 2}],
    "lagging": [{"group": 100, "node": 3}],
    "survives": [{"group": 100, "now": 1, "with_spares": 2}],
    "survives_hosts": [{"group": 100, "now": 0, "with_spares": 0}],
    "hosts": [{"address": "g", "servers": [{"group": 100, "node": 1, "endpoint": "tcp:g:1", "answers": True}]}],
    "placement": {"hosts_survived": 1, "survives_zone": False, "problems": [{"severity": "danger", "text": "t"}]},
    "unreachable": ["tcp:g:2"],
}


def files(report: dict[str, Any], **others: Any) -> dict[str, Any]:
    environment = others.pop("environment", {})
    contents = make_bundle(
        report,
        others.get("configurations", []),
        others.get("events", {}),
        {"controllers": ["tcp:c:1"], "timeout": 3.0},
        environment,
        "now",
    )
    return {
        name: [json.loads(line) for line in data.splitlines()] if name.endswith("jsonl") else json.loads(data)
        for name, data in contents.items()
    }


def test_a_status_with_known_fields_is_copied() -> None:
    assert set(REPORT) == set(ClusterReport.__struct_fields__)
    found = files(REPORT)
    assert found["status.json"] == json.loads(json.dumps(REPORT))
    assert found["manifest.json"]["unreachable"] == ["tcp:g:2"]
    assert "fields" not in found["manifest.json"]["left_out"]


@pytest.mark.parametrize(
    "field",
    [
        {"hot_keys": ["SECRET"]},
        {"hot_keys": {"SECRET": 3}},
        {"last_value": "SECRET"},
        {"certificate": {"role": {"SECRET": 1}}},
        {"pending": [{"shard": 1, "key": "SECRET"}]},
        {"pending": [{"shard": {"SECRET": 1}, "7": "SECRET"}]},
        {"arriving": [{"7": {"SECRET": 1}}]},
        {"groups": "SECRET"},
        {"hosts": ["SECRET"]},
    ],
)
def test_unknown_fields_are_left_out_and_listed(field: dict[str, Any]) -> None:
    """Any field that is not known could contain keys, values or secrets."""
    contents = make_bundle({**REPORT, "groups": {100: [MEMBER | field]}}, [], {}, {}, {}, "now")
    assert b"SECRET" not in b"".join(data for name, data in contents.items() if name != "manifest.json")
    [name] = [name for name in field if name not in ("pending", "arriving")] or [""]
    assert name in json.loads(contents["manifest.json"])["left_out"]["fields"]


def test_only_numbers_and_known_texts_of_events_are_copied() -> None:
    """Unknown fields are left out and listed, as in a status."""
    event = {"time": "t", "level": "info", "event": "x", "system": "s", "num": 3, "shards": [1, None], "error": "why"}
    new = {"key": "SECRET", "values": ["SECRET"], "of": {"SECRET": 1}, "message": "SECRET", "traceback": "SECRET"}
    lines = (json.dumps(event | new), "no json", "[7]")
    found = files(REPORT, events={"tcp:a:1": lines, "tcp:b:1": None, "tcp:c:1": ()})
    assert found["events.jsonl"] == [{"endpoint_asked": "tcp:a:1", **event}]
    left_out = found["manifest.json"]["left_out"]
    assert left_out["events"] == "no answer from tcp:b:1"
    assert all(name in left_out["fields"] for name in new)


def test_environment_variables_are_listed_without_secret_values() -> None:
    environment = {"TWISTED_KV_CONTROLLERS": "tcp:c:1", "TWISTED_KV_TOKEN": "SECRET", "HOME": "/home/SECRET"}
    found = files(REPORT, environment=environment)["environment.json"]
    assert found == {
        "controllers": ["tcp:c:1"],
        "timeout": 3.0,
        "variables": {"TWISTED_KV_CONTROLLERS": "tcp:c:1", "TWISTED_KV_TOKEN": "(left out)"},
    }


def test_configurations_contain_owners_and_sources_of_shards() -> None:
    controller = Controller(JOIN_1, JOIN_2, Leave((1,)))
    history = [controller.configuration(num) for num in range(4)]
    found = files(REPORT, configurations=history)
    assert [line["num"] for line in found["configurations.jsonl"]] == [0, 1, 2, 3]
    last = found["configurations.jsonl"][-1]
    assert last["groups"] == {"2": ["tcp:h:2"]} and last["former"] == [[1, 1, ["tcp:h:1"]]]
    assert last["holders"][0] == [2, 2, 3] and last["sources"][0] == [1, 1, 1]
    assert configuration_fields(history[0])["holders"] == (None,) * 10


def test_without_a_quorum_the_manifest_lists_configurations_as_left_out() -> None:
    contents = make_bundle(REPORT, None, {}, {}, {}, "now")
    assert "configurations.jsonl" not in contents
    assert "no quorum" in json.loads(contents["manifest.json"])["left_out"]["configurations"]


def test_the_manifest_lists_all_files_and_what_is_always_left_out() -> None:
    contents = make_bundle(REPORT, [], {}, {}, {}, "now")
    manifest = json.loads(contents["manifest.json"])
    assert [*contents] == ["manifest.json", *manifest["files"]]
    assert manifest["left_out"].keys() == {"keys and values", "secrets", "logs"}
    assert manifest["taken_at"] == "now"
    summary = "\n".join(summary_lines(Path("r.tar.gz"), contents))
    for word in (*manifest["files"], *manifest["left_out"], "r.tar.gz", "unreachable: tcp:g:2"):
        assert word in summary


def test_versions() -> None:
    import sqlite3

    found = versions()
    assert found["sqlite"] == sqlite3.sqlite_version and found["packages"]["twisted"]
    assert any(option.startswith("THREADSAFE") for option in found["sqlite_compile_options"])


def test_equal_contents_give_equal_archives_readable_by_their_owner_only(tmp_path: Path) -> None:
    contents = {"manifest.json": b"{}", "a.jsonl": b"1\n2\n"}
    one, other = tmp_path / "one.tar.gz", tmp_path / "other.tar.gz"
    write(one, contents)
    write(other, contents)
    assert one.read_bytes() == other.read_bytes()
    assert stat.S_IMODE(one.stat().st_mode) == 0o600
    with tarfile.open(one) as tar:
        assert tar.getnames() == ["twisted-kv-debug/manifest.json", "twisted-kv-debug/a.jsonl"]
        assert {(member.mode, member.mtime, member.uid, member.uname) for member in tar} == {(0o600, 0, 0, "")}
        member = tar.extractfile("twisted-kv-debug/a.jsonl")
        assert member is not None and member.read() == b"1\n2\n"


def test_an_existing_file_is_kept_and_an_incomplete_one_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "r.tar.gz"
    path.write_text("mine")
    with pytest.raises(FileExistsError):
        write(path, {})
    assert path.read_text() == "mine"

    def full(data: bytes, mtime: int) -> bytes:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(gzip, "compress", full)
    with pytest.raises(OSError, match="No space"):
        write(tmp_path / "new.tar.gz", {})
    assert not (tmp_path / "new.tar.gz").exists()
