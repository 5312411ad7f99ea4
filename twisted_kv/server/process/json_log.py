"""Writes the log as JSON, one object per line, or as text (docs/reference/logs.md).

It goes where twistd would write its own log: to standard output in the foreground, otherwise to ``--logfile`` or
twistd.log, which is rotated by size and at SIGUSR1. ``--logger`` of twistd takes precedence.
"""

import json
import signal
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final

from twisted.logger import FileLogObserver, ILogObserver, LogEvent, formatEvent, textFileLogObserver
from twisted.python.logfile import LogFile

from twisted_kv.server.process.log_stream import without_blocking

UNNAMED: Final = "other"
"""Event name of lines from Twisted and other libraries."""
LEVELS: Final = {"warn": "warning"}
_STDOUT: Final = (None, "", "-", "/dev/stdout")
_PLAIN_TYPES: Final = (str, int, float, bool, type(None))


class JsonLogUnsupported(Exception):
    """``--log-format json`` does not work with the way the program was started."""


def text_observer(twistd: Mapping[str, Any] | None) -> ILogObserver | None:
    """Return an observer for twistd's own format if the log goes to standard output, otherwise None."""
    if twistd is None or not twistd.get("nodaemon") or twistd.get("syslog") or twistd.get("logfile") not in _STDOUT:
        return None
    return textFileLogObserver(_standard_output())


def json_observer(twistd: Mapping[str, Any] | None) -> ILogObserver:
    """Return the observer that writes the log as JSON.

    Args:
        twistd: twistd's options.
    Raises:
        JsonLogUnsupported: with one line that says why.
    """
    if twistd is None or "nodaemon" not in twistd:
        raise JsonLogUnsupported("--log-format json works with twistd only: twist has its own --log-format")
    if twistd.get("syslog"):
        raise JsonLogUnsupported("--log-format json does not work with --syslog: give --logfile instead")
    name, foreground = twistd.get("logfile"), twistd["nodaemon"]
    if name == "-" and not foreground:
        raise JsonLogUnsupported("a daemon cannot log to standard output: give --logfile another name")
    if foreground and name in _STDOUT:
        return FileLogObserver(_standard_output(), format_event)
    return FileLogObserver(_open_log_file(name or "twistd.log"), format_event)


def format_event(event: LogEvent) -> str:
    """Return an event as one line of JSON."""
    return json.dumps(event_fields(event)) + "\n"


def event_fields(event: LogEvent) -> dict[str, Any]:
    """Return an event as plain values.

    ``time`` (UTC), ``level``, ``event``, ``system`` (the logger), ``message``, and the fields of the event. After an
    error also ``failure`` and ``traceback``.
    """
    level, failure = event.get("log_level"), event.get("log_failure")
    fields: dict[str, Any] = {
        "time": datetime.fromtimestamp(event.get("log_time", 0.0), UTC).isoformat(timespec="milliseconds"),
        "level": "info" if level is None else LEVELS.get(level.name, level.name),
        "event": event.get("event", UNNAMED),
        "system": event.get("log_namespace") or "",
        "message": formatEvent(event),
    }
    if "event" in event:
        fields |= {
            name: _plain_value(field) for name, field in event.items() if name not in fields and name[:4] != "log_"
        }
    if failure is not None:
        fields["failure"] = failure.type.__name__ if failure.type is not None else ""
        fields["traceback"] = failure.getTraceback()
    return fields


def _plain_value(field: Any) -> Any:
    if type(field) is list:
        return [_plain_value(part) for part in field]
    return field if type(field) in _PLAIN_TYPES else str(field)


def _standard_output() -> Any:
    from twisted.internet import reactor

    return without_blocking(sys.stdout, reactor)


def _open_log_file(name: str) -> Any:
    file = LogFile.fromFullPath(name)
    if not signal.getsignal(signal.SIGUSR1):  # like twistd: only if the signal has no handler

        def rotate(number: int, frame: Any) -> None:
            from twisted.internet import reactor

            reactor.callFromThread(file.rotate)  # type: ignore[attr-defined]

        signal.signal(signal.SIGUSR1, rotate)
    return file
