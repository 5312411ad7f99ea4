import json
from collections.abc import Iterator
from typing import Any

import pytest
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.errors import BadRequest
from twisted_kv.server.process.event_buffer import EVENTS_MAX, LINE_CHARACTERS_MAX, TEXT_CHARACTERS_MAX, RecentEvents
from twisted_kv.transport.protocol import ADM_EVENTS, EVENTS, EVENTS_REQUEST, EventsRequest

LOG = Logger("kv.test")


@pytest.fixture
def recent() -> Iterator[RecentEvents]:
    made = RecentEvents()
    yield made
    made.close()


def events(recent: RecentEvents) -> list[dict[str, Any]]:
    answers: list[bytes] = []
    recent.handlers[ADM_EVENTS](EVENTS_REQUEST.encode(EventsRequest())).addCallback(answers.append)
    return [json.loads(line) for line in EVENTS.decode(answers[0]).lines]


def test_events_are_kept_without_their_message(recent: RecentEvents) -> None:
    LOG.info("Configuration {num}", event="adopted", num=3)
    LOG.debug("too small", event="small")
    LOG.info("without an event name")
    [event] = events(recent)
    assert event.pop("time")
    assert event == {"level": "info", "event": "adopted", "system": "kv.test", "num": 3}


def test_of_an_exception_only_the_type_is_kept(recent: RecentEvents) -> None:
    """The message of an exception may contain anything."""
    recent(
        {"event": "broke", "log_failure": Failure(ValueError("SECRET")), "log_namespace": "kv", "log_format": "SECRET"}
    )
    [event] = events(recent)
    assert event["failure"] == "ValueError" and "SECRET" not in json.dumps(event)


def test_number_and_length_are_limited(recent: RecentEvents) -> None:
    for number in range(EVENTS_MAX + 3):
        LOG.info("", event="x", number=number)
    assert [event["number"] for event in events(recent)] == list(range(3, EVENTS_MAX + 3))
    LOG.info("", event="long", text="x" * 10_000)
    assert len(events(recent)[-1]["text"]) == TEXT_CHARACTERS_MAX
    LOG.info("", event="many", shards=list(range(10_000)))
    assert events(recent)[-1].keys() == {"time", "level", "event", "system"}
    assert all(len(json.dumps(event)) <= LINE_CHARACTERS_MAX for event in events(recent))


def test_nothing_is_collected_after_close(recent: RecentEvents) -> None:
    recent.close()
    LOG.info("", event="x")
    assert events(recent) == []


def test_a_malformed_request_is_refused(recent: RecentEvents) -> None:
    failures: list[Failure] = []
    recent.handlers[ADM_EVENTS](b"nonsense").addErrback(failures.append)
    assert failures[0].check(BadRequest)
