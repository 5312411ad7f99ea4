"""Warns about options of a controller that only have an effect when the cluster is created.

A server with such outdated options works like any other.
"""

from __future__ import annotations

from typing import Final

from twisted.logger import Logger

from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.server.settings import Settings
from twisted_kv.state_machine.controller.config_controller import ControllerMachine
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer, QueryConfiguration

_FIRST_CONFIGURATION: Final = QueryConfiguration(0)
_FOREVER_SECONDS: Final = 1e9

_events = Logger()


def warn_about_ineffective_options(settings: Settings, machine: ControllerMachine, waits: LongPolls) -> None:
    """Once the cluster exists, warn about each option whose value differs from the one it was created with."""

    def is_created() -> bool:
        answer = machine.query(_FIRST_CONFIGURATION)
        return isinstance(answer, ConfigurationAnswer) and answer.cluster != ""

    def compare(created: bool) -> None:
        if not created:
            return
        beginning = machine.query(_FIRST_CONFIGURATION).configuration
        facts = {
            "shards": (settings.shards, len(beginning.shards)),
            "value-bytes-max": (settings.value_bytes_max, beginning.value_bytes_max),
        }
        for option, (given, there) in facts.items():
            if given not in (None, there):
                _events.warn(
                    "--{option} {given} has no effect: the cluster was created with {there}",
                    event="option_without_effect",
                    option=option,
                    given=given,
                    there=there,
                )

    waits.wait_until(is_created, _FOREVER_SECONDS).addCallback(compare)
