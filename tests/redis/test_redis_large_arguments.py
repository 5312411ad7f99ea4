"""Commands on single types whose arguments are many, long or repeated."""

from __future__ import annotations

import pytest
from simulated_redis import Connection

from twisted_kv.redis.execution import view


def test_bitfield_reads_and_writes_its_value_once(client: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    client.ask("SETBIT k 8000 1")
    monkeypatch.setattr(view, "HANDLED_BYTES_MAX", 10_000)
    assert client.ask(["BITFIELD", "k", *["INCRBY", "u8", 4, 1] * 20]) == [*range(1, 21)]
    assert client.ask(["BITFIELD_RO", "k", *["GET", "u8", 4] * 20]) == [20] * 20
