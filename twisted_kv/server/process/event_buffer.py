"""Keeps the last log events of a server in memory, for ``twisted-kv debug bundle``.

Debug events, messages and tracebacks are left out. As in the log, no event contains a key or a value.
"""

import json
from collections import deque
from typing import Any, Final

from twisted.internet.defer import Deferred, fail, succeed
from twisted.logger import ILogObserver, LogEvent, LogLevel, globalLogPublisher
from zope.interface import implementer

from twisted_kv.common.codec import Malformed
from twisted_kv.errors import BadRequest
from twisted_kv.interfaces import Handler
from twisted_kv.server.process.json_log import event_fields
from twisted_kv.transport.protocol import ADM_EVENTS, EVENTS, EVENTS_REQUEST, Events

EVENTS_MAX: Final = 500
TEXT_CHARACTERS_MAX: Final = 300
LINE_CHARACTERS_MAX: Final = 2000
_OMITTED_FIELDS: Final = ("message", "traceback")


@implementer(ILogObserver)
class RecentEvents:
    """Collects the most recent log events, starting when this object is created."""

    def __init__(self) -> None:
        self._lines: deque[str] = deque(maxlen=EVENTS_MAX)
        globalLogPublisher.addObserver(self)

    def close(self) -> Deferred[None]:
        """Stop collecting events."""
        globalLogPublisher.removeObserver(self)
        return succeed(None)

    @property
    def handlers(self) -> dict[str, Handler]:
        """The request handlers, by verb."""
        return {ADM_EVENTS: self._answer}

    def __call__(self, event: LogEvent) -> None:
        """Store a log event. Events without a name come from other libraries, and are skipped."""
        if "event" not in event or event.get("log_level") is LogLevel.debug:
            return
        fields = {name: _shorten(field) for name, field in event_fields(event).items() if name not in _OMITTED_FIELDS}
        line = json.dumps(fields)
        if len(line) > LINE_CHARACTERS_MAX:
            line = json.dumps({name: fields[name] for name in ("time", "level", "event", "system")})
        self._lines.append(line)

    def _answer(self, body: bytes) -> Deferred[bytes]:
        try:
            EVENTS_REQUEST.decode(body)
        except Malformed as error:
            return fail(BadRequest(str(error)))
        return succeed(EVENTS.encode(Events(tuple(self._lines))))


def _shorten(field: Any) -> Any:
    return field[:TEXT_CHARACTERS_MAX] if isinstance(field, str) else field
