"""Logs the events of a state machine, which has no logger of its own.

Commands after the last checkpoint are applied again after a restart; their events are then logged again.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from twisted.logger import Logger

from twisted_kv.listeners.access.refusals import RIGHTS, RefusalCounters
from twisted_kv.state_machine.controller.config_controller import ConfigurationCreated
from twisted_kv.state_machine.shards.status import AccessDenied, ConfigurationApplied, PhaseChanged
from twisted_kv.transport.rate_limited_log import RateLimitedLogger

SHARDS_SHOWN_MAX: Final = 8

log = Logger(__name__)


StateEvent = ConfigurationApplied | PhaseChanged | AccessDenied | ConfigurationCreated


def event_logger(
    of: Mapping[str, Any], clock: Any, refusal_counters: RefusalCounters | None = None
) -> Callable[[StateEvent], None]:
    """Return the function that a state machine calls with its events.

    Args:
        of: the member's kind, gid and node.
        clock: used to rate-limit refusals in the log.
        refusal_counters: counts refusals.
    """

    logger = RateLimitedLogger(clock)

    def notice(event: StateEvent) -> None:
        match event:
            case ConfigurationApplied(num, shards):
                text = "Configuration {num}: this group has {shards} shards"
                log.info(text, event="configuration_adopted", num=num, shards=shards, **of)
            case PhaseChanged(phase, shards, num):
                text = f"{_shards_text(shards)} {{phase}} at configuration {{num}}"
                log.info(text, event="shard_phase_changed", phase=phase, shards=list(shards), num=num, **of)
            case AccessDenied(caller, asked, operations):
                text = "{caller} has no right to {asked} {operations} of the keys in a request"
                logger.warn(text, event="rights_wanting", caller=caller, asked=asked, operations=operations, **of)
                if refusal_counters is not None:
                    refusal_counters.count("user", RIGHTS)
            case ConfigurationCreated(num, gids):
                text = "Configuration {num} created, with groups {gids}"
                log.info(text, event="configuration_made", num=num, gids=list(gids), **of)

    return notice


def _shards_text(shards: tuple[int, ...]) -> str:
    """Return shards as text: by number if there are few.

    >>> _shards_text((7,)), _shards_text((7, 9)), _shards_text(tuple(range(128)))
    ('Shard 7:', 'Shards 7, 9:', '128 shards:')
    """
    if len(shards) > SHARDS_SHOWN_MAX:
        return f"{len(shards)} shards:"
    return f"Shard{'s' if len(shards) > 1 else ''} {', '.join(map(str, shards))}:"
