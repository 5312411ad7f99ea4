"""How the benchmark with many keys follows the status of the servers."""

from typing import Any

import pytest

from benchmarks.loads.closed_loop import VALUES, values_of
from benchmarks.loads.status_poller import plain
from benchmarks.many_keys import StatusPoller
from benchmarks.shared.child_processes import Failed


def status_poller(*statuses: dict[str, Any] | None) -> StatusPoller:
    """Return a poller that has received these statuses of a single server."""
    poller = StatusPoller.__new__(StatusPoller)
    poller.lines = [{"at": float(at), "members": [status]} for at, status in enumerate(statuses)]
    return poller


def test_the_first_status_since_a_time_that_meets_the_condition_is_returned() -> None:
    poller = status_poller({"keys": 1}, None, {"keys": 0}, {"keys": 2}, {"keys": 3})
    assert poller.wait(0, 0.5, lambda status: bool(status.get("keys"))) == (3.0, {"keys": 2})
    assert poller.wait(0, 0.0, lambda status: not status) == (1.0, {})
    with pytest.raises(Failed, match="server 1 did not reach"):
        poller.wait(0, 2.0, lambda status: not status, 0.0)


def test_values_differ_and_have_their_size() -> None:
    values = values_of(256)
    assert len(set(values)) == VALUES
    assert {len(value) for value in values} == {256}


def test_only_numbers_and_texts_of_a_status_are_kept() -> None:
    status = {b"role": "leader", "keys": 3, "stall_ms": 1.5, "arriving": [{"shard": 1}], "config": {}}
    assert plain(status) == {"role": "leader", "keys": 3, "stall_ms": 1.5}
