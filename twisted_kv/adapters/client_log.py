"""Forwards the log events of asyncio and blocking clients to the standard ``logging`` logger ``twisted_kv``.

The events are published in Twisted's log, which such programs usually do not use. If a program does start Twisted's
logging, the events go there and are no longer forwarded. A record has the attributes ``event``, a name that later
versions keep, and ``fields``, the values in its text.
"""

import logging
from asyncio import AbstractEventLoop, _get_running_loop
from collections.abc import Callable
from functools import partial
from threading import Thread, current_thread
from typing import Any, Final
from weakref import WeakKeyDictionary

from twisted.logger import LogEvent, formatEvent, globalLogPublisher

from twisted_kv.common.scheduling.twisted_internals import has_log_begun

Deliver = Callable[[Callable[[], object]], object]

logger: Final = logging.getLogger("twisted_kv")
logger.addHandler(logging.NullHandler())  # without any handler, Python would print warnings

_loops: WeakKeyDictionary[AbstractEventLoop, Deliver] = WeakKeyDictionary()
"""How the events of each loop with clients are handled. Servers and simulations in this process log nothing here."""
_greenlet_loops: WeakKeyDictionary[Thread, AbstractEventLoop] = WeakKeyDictionary()


def add_loop(
    loop: AbstractEventLoop, deliver: Deliver = lambda handle: handle(), greenlet: Thread | None = None
) -> None:
    """Pass on the events of the clients on this loop.

    Args:
        deliver: calls a function that may wait for a lock. It is ignored if the loop was added before.
        greenlet: the gevent thread that runs the loop, if asyncio does not report it as running.
    """
    if greenlet is not None:
        _greenlet_loops[greenlet] = loop
    _loops.setdefault(loop, deliver)
    observer: Any = _observe
    globalLogPublisher.addObserver(observer)  # adds it once


def current_loop() -> AbstractEventLoop | None:
    """Return the event loop that runs the calling code."""
    return (_greenlet_loops.get(current_thread()) if _greenlet_loops else None) or _get_running_loop()


def _observe(event: LogEvent) -> None:
    loop = current_loop()
    if loop is None or loop not in _loops or has_log_begun():
        return
    source = event.get("log_namespace") or ""
    if source.startswith("twisted_kv."):
        level = getattr(logging, event["log_level"].name.upper())
        if level >= logger.getEffectiveLevel():  # isEnabledFor can wait for a lock
            _loops[loop](partial(_handle, _to_record(event, level, source)))


def _to_record(event: LogEvent, level: int, source: str) -> logging.LogRecord:
    failure: Any = event.get("log_failure")
    error = None if failure is None else (failure.type, failure.value, failure.getTracebackObject())
    fields = {name: value for name, value in event.items() if name != "event" and not name.startswith("log_")}
    extra = {"event": event.get("event", ""), "fields": fields}
    return logger.makeRecord(logger.name, level, source, 0, formatEvent(event), (), error, extra=extra)


def _handle(record: logging.LogRecord) -> None:
    if logger.isEnabledFor(record.levelno):
        logger.handle(record)
