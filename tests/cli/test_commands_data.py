import json
from pathlib import Path

import pytest

from tests.cli.fake_command_line import CommandLine
from twisted_kv import Conflict, Entry, Is, Put, Transacted
from twisted_kv.errors import BadRequest


def test_get(command_line: CommandLine) -> None:
    """The value is written byte for byte."""
    command_line.answer = "é"
    assert command_line.run("get", "k") == (0, "é".encode(), "")
    assert command_line.calls == [("get", "k", None, {"timeout": 10.0})]
    assert json.loads(command_line.run("get", "k", "--json")[1]) == {"key": "k", "exists": True, "value": "é"}
    command_line.answer = b"\xff"
    assert command_line.run("get", "k", "--exists") == (0, b"\xff", "")
    assert json.loads(command_line.run("get", "k", "--json")[1])["value_base64"] == "/w=="
    command_line.answer = ""
    assert command_line.run("get", "k") == (0, b"", "")


def test_get_of_a_missing_key(command_line: CommandLine) -> None:
    """Prints an empty line; with --exists, exits with 1."""
    assert command_line.run("get", "k") == (0, b"\n", "")
    assert command_line.run("get", "k", "--exists")[:2] == (1, b"")
    assert json.loads(command_line.run("get", "k", "--json")[1]) == {"key": "k", "exists": False, "value": None}


@pytest.mark.parametrize(("command", "method"), [("put", "put"), ("append", "append"), ("puthash", "put_hash")])
def test_writes(command_line: CommandLine, command: str, method: str) -> None:
    command_line.answer = "old" if command == "puthash" else None
    assert command_line.run(command, "k", "v") == (0, b"old" if command == "puthash" else b"", "")
    assert command_line.calls == [(method, "k", "v", {"timeout": 10.0})]
    assert json.loads(command_line.run(command, "k", "v", "--json")[1])["key"] == "k"


def test_delete(command_line: CommandLine) -> None:
    command_line.answer = True
    assert command_line.run("delete", "k") == (0, b"", "")
    assert command_line.run("delete", "k", "--if-revision", "7") == (0, b"", "")
    assert [call[2].get("if_revision") for call in command_line.calls] == [None, 7]
    command_line.answer = False
    status, out, errors = command_line.run("delete", "k")
    assert (status, out) == (1, b"")
    assert errors.count("\n") == 1


def test_load_prints_the_number_of_keys(
    command_line: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "keys.jsonl"
    file.write_text('{"key": "a", "value": "b"}\n\n{"key": "c", "value": "d"}\n')
    assert command_line.run("load", str(file)) == (0, b"2 keys loaded\n", "")
    assert json.loads(command_line.run("load", str(file), "--json")[1]) == {"loaded": 2, "leased": 0, "expired": 0}
    monkeypatch.setenv("HOME", str(tmp_path))
    assert command_line.run("load", "~/keys.jsonl") == (0, b"2 keys loaded\n", "")


@pytest.mark.parametrize(("options", "value"), [((), "1\\n2"), (("--no-escapes",), "1\\n2"), (("--escapes",), "1\n2")])
def test_load_warns_of_escapes_unless_an_option_settles_them(
    command_line: CommandLine, tmp_path: Path, options: tuple[str, ...], value: str
) -> None:
    (file := tmp_path / "keys.tsv").write_text("key\tvalue\na\t1\\n2\n")
    status, _, errors = command_line.run("load", str(file), *options)
    assert (status, command_line.calls[-1][:3], "--escapes" in errors) == (0, ("put", "a", value), not options)


def test_the_revision_of_a_key_is_the_condition_of_the_next_write(command_line: CommandLine) -> None:
    command_line.answer = Entry("k", b"\xff", 5, 4, 2)
    assert command_line.run("get", "k", "--revision") == (0, b"5\n", "")
    numbers = {"revision": 5, "created": 4, "version": 2, "ttl": None}
    out = command_line.run("get", "k", "--revision", "--json")[1]
    assert json.loads(out) == {"key": "k", "exists": True, "value_base64": "/w=="} | numbers
    command_line.answer = None
    assert command_line.run("get", "k", "--revision", "--exists") == (1, b"0\n", "")
    assert command_line.run("put", "k", "v", "--if-revision", "0") == (0, b"", "")
    assert command_line.calls[-1] == ("put", "k", "v", {"timeout": 10.0, "if_revision": 0})
    assert command_line.run("put", "k", "v", "--ttl", "2.5") == (0, b"", "")
    assert command_line.calls[-1] == ("put", "k", "v", {"timeout": 10.0, "ttl": 2.5})
    command_line.answer = Conflict("'k' does not have revision 0: its revision is 5")
    errors = "twisted-kv: Conflict: 'k' does not have revision 0: its revision is 5\n"
    assert command_line.run("put", "k", "v", "--if-revision", "0") == (1, b"", errors)
    assert command_line.run("put", "k", "v", "--if-revision", "-1")[0] == 2


def test_incr(command_line: CommandLine) -> None:
    command_line.answer = 7
    assert command_line.run("incr", "n") == (0, b"7\n", "")
    assert command_line.run("incr", "n", "--json", "--", "-5") == (0, b'{"key": "n", "value": 7}\n', "")
    assert [call[:3] for call in command_line.calls] == [("increment", "n", 1), ("increment", "n", -5)]
    command_line.run("incr", "n", "--ttl", "60")
    assert command_line.calls[-1][3]["ttl"] == 60


def test_scan_prints_each_key_on_one_line(command_line: CommandLine) -> None:
    command_line.answer = [("a", "1"), ("b\n", "é\t\x1b"), ("c", b"\xff")]
    lines = "a\t1\nb\\n\té\\t\\x1b\nc\tb'\\xff'\n"
    assert command_line.run("scan", "x", "--limit", "9", "--reverse", "--after", "y") == (0, lines.encode(), "")
    bounds = {"start": None, "end": None, "timeout": 10.0}
    assert command_line.calls == [("items", "x", {"after": "y", "reverse": True, "limit": 9, **bounds})]
    out = command_line.run("scan", "--json")[1].decode().splitlines()
    assert [json.loads(line) for line in out][1:] == [
        {"key": "b\n", "value": "é\t\x1b"},
        {"key": "c", "value_base64": "/w=="},
    ]
    command_line.answer = ["a", "b"]
    assert command_line.run("scan", "--keys") == (0, b"a\nb\n", "")
    assert command_line.run("scan", "--keys", "--json") == (0, b'{"key": "a"}\n{"key": "b"}\n', "")


def test_scan_counts_keys(command_line: CommandLine) -> None:
    command_line.answer = 7
    assert command_line.run("scan", "x", "--count", "--start", "xa") == (0, b"7\n", "")
    assert command_line.run("scan", "--count", "--json") == (0, b'{"count": 7}\n', "")
    assert command_line.calls[0] == ("count", "x", {"start": "xa", "end": None, "timeout": 10.0})
    assert command_line.run("scan", "--count", "--keys")[0] == 2


def test_txn(command_line: CommandLine, tmp_path: Path) -> None:
    file = tmp_path / "order.json"
    file.write_text('\ufeff{"when": [{"key": "a", "exists": false}],\r\n "then": [{"put": "a", "value": "1"}]}\r\n')
    command_line.answer = Transacted(True, (None,), 5)
    assert command_line.run("txn", str(file)) == (0, b'{"succeeded": true, "results": [null], "revision": 5}\n', "")
    assert command_line.calls == [("transact", [Is("a", exists=False)], [Put("a", "1")], [], {"timeout": 10.0})]
    command_line.answer = Transacted(False, (), 5)
    assert command_line.run("txn", str(file))[0] == 1
    for content, complaint in (
        (b'{"then": [{"put": "a"}]}', "then[0] has no value"),
        (b"{", "not a JSON file: "),
        (b'{"then": [], "then": []}', "an object has 'then' twice"),
        (b'{"then": [{"put": "\xfc"}]}', "the byte 0xfc is not UTF-8"),
        (b"[" * 100_000, "nested too deeply"),
    ):
        file.write_bytes(content)
        status, out, errors = command_line.run("txn", str(file))
        assert (status, out) == (2, b"") and complaint in errors and errors.count("\n") == 1
    file.write_bytes(b"{}")
    command_line.answer = BadRequest("these keys are in different shards")
    status, out, errors = command_line.run("txn", str(file))
    assert (status, out) == (2, b"") and "these keys" in errors


@pytest.mark.parametrize("line", [["get"], ["put", "v"], ["append", "v"], ["puthash", "v"], ["delete"]], ids=" ".join)
def test_an_empty_key_is_refused(command_line: CommandLine, line: list[str]) -> None:
    errors = "twisted-kv: the key is empty; a key has 1 to 4096 bytes\n"
    assert command_line.run(line[0], "", *line[1:]) == (1, b"", errors)
    assert command_line.calls == []


def test_load_exits_with_1_after_an_incomplete_export(command_line: CommandLine, tmp_path: Path) -> None:
    pair = {"key": "YQ==", "create_revision": 2, "mod_revision": 2, "value": "Yg=="}
    (file := tmp_path / "export.json").write_text(json.dumps({"header": {}, "kvs": [pair], "more": True, "count": 50}))
    status, out, errors = command_line.run("load", str(file))
    assert (status, out) == (1, b"1 keys loaded\n") and "it has 1 of 50 keys" in errors


def test_delete_a_prefix(command_line: CommandLine) -> None:
    command_line.answer = 3
    status, _, errors = command_line.run("delete", "--prefix", "")
    assert status == 1 and "--everything" in errors and not command_line.calls
    assert command_line.run("delete", "--prefix", "a/") == (0, b"3\n", "")
    assert command_line.run("delete", "--prefix", "", "--everything", "--json")[1] == b'{"prefix": "", "count": 3}\n'
    assert [(call[1], call[2]["everything"]) for call in command_line.calls] == [("a/", False), ("", True)]
