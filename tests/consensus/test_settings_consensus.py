"""Settings of a consensus core."""

import pytest

from twisted_kv.common import constants
from twisted_kv.consensus.settings import DEFAULTS, CoreSettings


def test_the_defaults_are_the_constants_of_the_package():
    assert DEFAULTS.heartbeat_ticks == constants.HEARTBEAT_TICKS
    assert DEFAULTS.election_ticks == constants.ELECTION_TICKS
    assert DEFAULTS.entry_bytes_max == constants.ENTRY_BYTES_MAX
    assert 2 * DEFAULTS.election_ticks * constants.TICK_SECONDS < 1, "a failed leader is replaced in less than 1 s"


@pytest.mark.parametrize("wrong", [{"heartbeat_ticks": 8, "election_ticks": 8}, {"window_messages": 0}])
def test_settings_that_cannot_work_are_refused(wrong):
    with pytest.raises(AssertionError):
        CoreSettings(**wrong)
