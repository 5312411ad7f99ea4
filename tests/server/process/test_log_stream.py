"""A log whose reader has stopped must not block the server."""

import os
import sys
from contextlib import suppress

import pytest
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from twisted_kv.server.process import json_log, log_stream
from twisted_kv.server.process.log_stream import RETRY_SECONDS, LogStream


class Reactor(Clock):
    def callFromThread(self, function):
        self.callLater(0, function)


@pytest.fixture
def pipe():
    reader, writer = os.pipe()
    os.set_blocking(reader, False)
    with open(reader, "rb", buffering=0) as reading, open(writer, "w", encoding="utf-8") as writing:
        yield reading, writing


def test_lines_are_buffered_then_dropped_and_counted(pipe):
    (reading, writing), reactor = pipe, Reactor()
    stream, lines = LogStream(writing, reactor), [f"{number:999}\n" for number in range(2000)]
    for line in lines:
        stream.write(line)
    received = b""
    with capturedLogs() as events:
        while reactor.getDelayedCalls():
            reactor.advance(RETRY_SECONDS)
            received += reading.read() or b""
    kept = received.decode().splitlines(keepends=True)
    assert kept == lines[: len(kept)] and len(kept) > log_stream.BUFFER_BYTES_MAX // 1000
    assert [(event["event"], event["count"]) for event in events] == [("log_dropped", len(lines) - len(kept))]
    stream.write("again\n")
    assert reading.read() == b"again\n"


def test_buffered_lines_are_written_at_exit(pipe):
    reading, writing = pipe
    stream, lines = LogStream(writing, Reactor()), [f"{number:999}\n" for number in range(80)]
    for line in lines:
        stream.write(line)
    received = reading.read()
    log_stream.drain_all()
    assert (received + (reading.read() or b"")).decode() == "".join(lines)


def test_a_reader_that_is_gone_is_no_error(pipe):
    (reading, writing), reactor = pipe, Reactor()
    reading.close()
    LogStream(writing, reactor).write("line\n")
    assert not reactor.getDelayedCalls()


@pytest.mark.parametrize("make_observer", [json_log.text_observer, json_log.json_observer])
def test_both_formats_survive_a_full_standard_output(pipe, monkeypatch, make_observer):
    (reading, writing), reactor = pipe, Reactor()
    os.set_blocking(writing.fileno(), False)  # so that a plain write fails instead of hanging
    with suppress(BlockingIOError):
        while True:
            os.write(writing.fileno(), bytes(4096))
    monkeypatch.setattr(sys, "stdout", writing)
    monkeypatch.setattr(json_log, "without_blocking", lambda file, _: log_stream.without_blocking(file, reactor))
    make_observer({"nodaemon": 1, "logfile": None})({"log_format": "hello"})
    reading.read()
    reactor.advance(RETRY_SECONDS)
    assert b"hello" in reading.read()
