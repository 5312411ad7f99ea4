"""Timeouts and size limits of a consensus core, Raft or Paxos."""

from math import ceil
from typing import Final

import msgspec

from twisted_kv.common import constants


class CoreSettings(msgspec.Struct, frozen=True):
    """Settings that must be equal on all members of a group.

    Attributes:
        heartbeat_ticks: the interval at which a leader sends heartbeats.
        election_ticks: the minimum election timeout. A follower campaigns after a random time between this and twice
            this. A leader that hears from no quorum for this long steps down.
        window_messages, window_bytes: the limits on the entries in flight to one peer. The last message may exceed the
            byte limit. A whole window can be sent in one reactor iteration, so a larger one would block the reactor.
        append_bytes_max: the maximum size of the entries in one message. A single larger entry is sent alone.
        entry_bytes_max: the maximum size of the commands in one entry. A single larger command gets its own entry.
        committed_bytes_max: the maximum size of the entries to apply in one Ready, so that applying never blocks the
            reactor for long.
        lets_voters_trail: whether a leader involves only a majority in each call (consensus/trailing).
    """

    heartbeat_ticks: int = constants.HEARTBEAT_TICKS
    election_ticks: int = constants.ELECTION_TICKS
    window_messages: int = 64
    window_bytes: int = 1 * constants.MIB
    append_bytes_max: int = 256 * constants.KIB
    entry_bytes_max: int = constants.ENTRY_BYTES_MAX
    committed_bytes_max: int = constants.APPLY_BYTES_MAX
    lets_voters_trail: bool = True

    def __post_init__(self) -> None:
        assert 0 < self.heartbeat_ticks < self.election_ticks
        assert min(self.window_messages, self.window_bytes, self.append_bytes_max, self.entry_bytes_max) > 0


DEFAULTS: Final = CoreSettings()


def settings_for(round_trip_seconds: float) -> CoreSettings:
    """Return the settings for this round-trip time: one heartbeat per round trip, but no faster than the default.

    >>> settings_for(0.1) == DEFAULTS, settings_for(0.32).election_ticks
    (True, 28)
    """
    heartbeat_ticks = max(constants.HEARTBEAT_TICKS, ceil(round(round_trip_seconds / constants.TICK_SECONDS, 6)))
    election_ticks = heartbeat_ticks * constants.ELECTION_TICKS // constants.HEARTBEAT_TICKS
    return CoreSettings(heartbeat_ticks, election_ticks)
