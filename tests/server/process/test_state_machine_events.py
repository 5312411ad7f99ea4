from typing import Any

from twisted.internet.task import Clock
from twisted.logger import formatEvent, globalLogPublisher

from twisted_kv.listeners.access.refusals import RefusalCounters
from twisted_kv.server.process.state_machine_events import event_logger
from twisted_kv.state_machine.controller.config_controller import ConfigurationCreated
from twisted_kv.state_machine.shards.status import AccessDenied, ConfigurationApplied, PhaseChanged

OF = {"kind": "group", "gid": 100, "node": 2}


def test_events_of_the_state_machine_are_logged() -> None:
    events: list[Any] = []
    globalLogPublisher.addObserver(events.append)
    try:
        notice = event_logger(OF, Clock())
        notice(ConfigurationApplied(3, 64))
        notice(PhaseChanged("serving", (1, 2), 3))
        notice(PhaseChanged("serving", tuple(range(64)), 3))
        notice(ConfigurationCreated(3, (100, 200)))
    finally:
        globalLogPublisher.removeObserver(events.append)
    assert [event["event"] for event in events] == [
        "configuration_adopted",
        "shard_phase_changed",
        "shard_phase_changed",
        "configuration_made",
    ]
    assert all(event.items() >= OF.items() for event in events)
    assert [formatEvent(event) for event in events] == [
        "Configuration 3: this group has 64 shards",
        "Shards 1, 2: serving at configuration 3",
        "64 shards: serving at configuration 3",
        "Configuration 3 created, with groups [100, 200]",
    ]
    assert events[2]["shards"] == list(range(64))


def test_missing_rights_are_counted_and_logged_at_a_limited_rate() -> None:
    """Without the names of keys."""
    events: list[Any] = []
    counters, clock = RefusalCounters(), Clock()
    globalLogPublisher.addObserver(events.append)
    try:
        notice = event_logger(OF, clock, counters)
        for _ in range(1000):
            notice(AccessDenied("user:bob", "write", 3))
        clock.advance(60.0)
        notice(AccessDenied("user:eve", "read", 1))
    finally:
        globalLogPublisher.removeObserver(events.append)
    assert counters.refused == {("user", "rights"): 1001}
    assert len(events) == 11 and {event["event"] for event in events} == {"rights_wanting"}
    assert formatEvent(events[0]) == "user:bob has no right to write 3 of the keys in a request"
    assert (
        events[-1].items() >= {**OF, "caller": "user:eve", "asked": "read", "operations": 1, "suppressed": 990}.items()
    )
