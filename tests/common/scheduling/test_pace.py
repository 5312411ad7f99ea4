"""The token buckets."""

import pytest
from twisted.internet.task import Clock

from twisted_kv.common.scheduling.pace import SMALL_WRITE_BYTES, Pace, WritePace
from twisted_kv.errors import Overloaded


def test_a_debt_is_paid_off_and_idle_time_counts_only_up_to_the_burst():
    pace = Pace(clock := Clock(), 1.0)
    pace.charge(4.0)
    clock.advance(2)
    assert pace.balance() == -1.0
    clock.advance(100)
    assert pace.balance() == 1.0


def test_a_large_write_delays_only_large_writes():
    pace, large = WritePace(Clock(), 0.1, "slow"), SMALL_WRITE_BYTES + 1
    pace.admit(large, large / 0.25)
    pace.admit(SMALL_WRITE_BYTES, 1.0)
    with pytest.raises(Overloaded, match="slow") as raised:
        pace.admit(large, large)
    assert raised.value.retry_after == pytest.approx(0.25)
    pace.reset()
    pace.admit(large, large)
