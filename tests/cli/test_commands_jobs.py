"""``twisted-kv mapreduce``: job files as people save them, and their mistakes. tests/mapreduce has the jobs."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.fake_command_line import CommandLine
from tests.cli.terminal import Terminal
from twisted_kv.blocking import Clerk
from twisted_kv.cli.commands.jobs import EXAMPLES, load_job
from twisted_kv.testing import RealStore

JOB = "def map(key, text):\n    yield 'ä', text\n\ndef reduce(key, texts):\n    return len(texts)\n"
PREFIXES = ("--source", "text/", "--into", "out/")


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_job_is_read_as_python_reads_it(encoding: str, newline: str) -> None:
    Path("job.py").write_text(JOB + "if __name__ == '__main__':\n    1 / 0\n", encoding=encoding, newline=newline)
    map, reduce = load_job("job.py")
    assert ([*map("k", "v")], reduce("k", ["v"])) == ([("ä", "v")], 1)


@pytest.mark.parametrize("name", EXAMPLES)
def test_the_examples_are_found(name: str) -> None:
    assert [key for key, _ in load_job(name)[0]("k", "Word")] == ["word"]


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (None, "job.py: no such file; the examples are word-count and inverted-index"),
        (b"", "job.py has no function map(key, value)"),
        (b"map = print\nreduce = 1", "job.py has no function reduce(key, values)"),
        (b"\ndef map(:", "job.py, line 2: SyntaxError: "),
        (b"\nimport json\njson.loads('')", "job.py, line 3: JSONDecodeError: "),
        (b"raise SystemExit(0)", "job.py, line 1: SystemExit: 0"),
        (JOB.encode("utf-16"), "job.py"),
    ],
)
def test_a_mistake_in_the_file_is_one_line(command_line: CommandLine, content: bytes | None, line: str) -> None:
    if content is not None:
        Path("job.py").write_bytes(content)
    status, _, errors = command_line.run("mapreduce", "job.py", *PREFIXES)
    assert (status, errors.count("\n")) == (1, 1) and errors.startswith(f"twisted-kv: {line}")


def test_a_scheduler_has_its_own_workers(command_line: CommandLine) -> None:
    assert command_line.run("mapreduce", "job.py", *PREFIXES, "--workers=1", "--scheduler=tcp://127.0.0.1:1")[0] == 2


def test_without_dask(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "twisted_kv.mapreduce", raising=False)
    monkeypatch.setitem(sys.modules, "dask", None)
    status, _, errors = command_line.run("mapreduce", "word-count", *PREFIXES)
    assert (status, errors) == (1, "twisted-kv: MapReduce needs Dask: pip install 'twisted-kv[mapreduce]'\n")


COMMAND = (sys.executable, "-m", "twisted_kv.cli", "--timeout=120", "mapreduce", *PREFIXES, "--workers=1")


@pytest.mark.long
@pytest.mark.process
def test_a_job_with_a_module_beside_it_shows_its_progress(kv_store: RealStore) -> None:
    Path("jobs").mkdir()
    Path("jobs/beside.py").write_text(JOB)
    Path("jobs/job.py").write_text("from beside import map, reduce")
    with Clerk(timeout=120) as clerk:
        clerk.put_many({"text/1": "", "text/2": "", "out/old": ""})
        with Terminal([*COMMAND, "jobs/job.py", "--replace"]) as terminal:
            for text in (b"measure", b"map", b"reduce", b"write", b"1 keys written, 1 deleted"):
                terminal.wait_for(text)
            assert terminal.process.wait() == 0
        assert dict(clerk.items("out/")) == {"out/ä": "2"}


@pytest.mark.long
def test_a_wrong_scheduler_is_one_line(kv_store: RealStore) -> None:
    with Clerk(timeout=120) as clerk:
        clerk.put("text/1", "")
    command = [*COMMAND[:-1], "word-count", "--scheduler=http://127.0.0.1:1"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    [line] = ended.stderr.splitlines()
    assert ended.returncode == 1 and "unknown address scheme 'http'" in line


@pytest.mark.long
@pytest.mark.process
def test_the_output_of_a_job(kv_store: RealStore) -> None:
    Path("job.py").write_text(JOB.replace("len(texts)", "int(texts[0])"))
    failure = "job.py, line 5: reduce failed for the key 'ä': ValueError: invalid literal for int() with base 10: 'x'"
    for value, expected in {
        "7": (0, '{"written": 1, "deleted": 0}\n', ""),
        "x": (1, "", f"twisted-kv: JobFailed: {failure}\n"),
    }.items():
        with Clerk(timeout=120) as clerk:
            clerk.put("text/1", value)
        ended = subprocess.run([*COMMAND, "job.py", "--json"], capture_output=True, encoding="utf-8", check=False)
        assert (ended.returncode, ended.stdout, ended.stderr) == expected
