import io
import json
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure
from twisted.python.logfile import LogFile

from twisted_kv.server.process.json_log import JsonLogUnsupported, format_event, json_observer


def logged(level: LogLevel = LogLevel.info, text: str = "", **fields: Any) -> dict[str, Any]:
    """Return the object of one event."""
    events: list[Any] = []
    Logger("kv.test", observer=events.append).emit(level, text, **fields)  # type: ignore[arg-type]
    line = format_event({**events[0], "log_time": 1.5})
    assert line.endswith("}\n") and line.count("\n") == 1
    return json.loads(line)


def test_an_event_is_one_object() -> None:
    assert logged(text="Configuration {num}: {gids}", event="adopted", num=3, gids=[1, 2]) == {
        "time": "1970-01-01T00:00:01.500+00:00",
        "level": "info",
        "event": "adopted",
        "system": "kv.test",
        "message": "Configuration 3: [1, 2]",
        "num": 3,
        "gids": [1, 2],
    }


def test_events_of_other_libraries_have_no_fields() -> None:
    """Events of Twisted contain arbitrary objects."""
    fields = logged(text="{what}", what=object())
    assert fields.keys() == {"time", "level", "event", "system", "message"}
    assert fields["event"] == "other"


def test_levels() -> None:
    assert [logged(level, event="x")["level"] for level in LogLevel.iterconstants()] == [
        "debug",
        "info",
        "warning",
        "error",
        "critical",
    ]


def test_a_failure_has_its_traceback() -> None:
    fields = logged(LogLevel.critical, "broke", event="x", log_failure=Failure(ValueError("no")))
    assert fields["failure"] == "ValueError"
    assert "ValueError: no" in fields["traceback"]


def test_a_field_cannot_add_lines() -> None:
    """Log injection."""
    fields = logged(text="{peer}", event="x", peer='a"\n{"event": "forged"}\x1b[31m\ud800')
    assert fields["event"] == "x"
    assert fields["peer"].startswith('a"\n')


def test_fields_do_not_replace_the_standard_ones() -> None:
    assert logged(text="m", event="x", message="forged", system="forged")["message"] == "m"


@pytest.fixture
def restored_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Close the log files and restore the signal handler, which a server keeps until its process ends."""
    before, open_file = signal.getsignal(signal.SIGUSR1), LogFile.fromFullPath
    with ExitStack() as files:
        monkeypatch.setattr(LogFile, "fromFullPath", lambda name: files.enter_context(closing(open_file(name))))
        yield
    signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("name", ["", None, "-"])
def test_in_the_foreground_the_log_goes_to_standard_output(monkeypatch: pytest.MonkeyPatch, name: str | None) -> None:
    output = io.StringIO()
    monkeypatch.setattr(sys, "stdout", output)
    json_observer({"nodaemon": 1, "logfile": name, "syslog": 0})({"log_format": "hello"})  # type: ignore[operator]
    assert json.loads(output.getvalue())["message"] == "hello"


@pytest.mark.usefixtures("restored_process")
@pytest.mark.parametrize("options", [{"nodaemon": 1, "logfile": "x.log"}, {"nodaemon": 0, "logfile": "x.log"}])
def test_the_log_goes_to_the_given_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any]
) -> None:
    monkeypatch.chdir(tmp_path)
    json_observer(options)({"log_format": "hello"})  # type: ignore[operator]
    assert json.loads((tmp_path / "x.log").read_text())["message"] == "hello"
    assert signal.getsignal(signal.SIGUSR1) not in (None, signal.SIG_DFL)


@pytest.mark.usefixtures("restored_process")
def test_the_default_file_of_a_daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    json_observer({"nodaemon": 0, "logfile": None})({"log_format": "hello"})  # type: ignore[operator]
    assert (tmp_path / "twistd.log").exists()


@pytest.mark.parametrize(
    ("options", "line"),
    [
        (None, "twist"),
        ({"logFile": None}, "twist"),
        ({"nodaemon": 1, "syslog": 1}, "--syslog"),
        ({"nodaemon": 0, "logfile": "-"}, "standard output"),
    ],
)
def test_unsupported_options_of_twistd(options: dict[str, Any] | None, line: str) -> None:
    with pytest.raises(JsonLogUnsupported, match=line):
        json_observer(options)
