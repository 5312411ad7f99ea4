"""The options that a host keeps in its record, so that a restart needs only ``--data``.

The address, port, zone and number of replica slots are in its row instead (hosts/host_start).
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from twisted_kv.errors import StartRefused
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.settings.server_settings import Settings, options_of, settings_from

FORGET: Final = "none"
"""This value makes a host forget an option, and use its default."""
_OF_ONE_START: Final = ("data", "join", "join-file", "contact", "insecure", "log-format")
_IN_THE_ROW: Final = ("address", "port", "zone", "servers")
_STORED: Final = {option.name for option in options_of("host")} - {*_OF_ONE_START, *_IN_THE_ROW}


def host_settings(given: Mapping[str, Any], config: Mapping[str, Any], file: str = "") -> Settings:
    """Return a host's settings, using the options of its last start as defaults.

    The arguments and errors are the same as for ``settings_from``.
    """
    chosen = {**config, **given}
    forgotten = {name for name in _STORED if chosen.get(name) == FORGET}
    given, config = ({name: each[name] for name in each.keys() - forgotten} for each in (given, config))
    stored: dict[str, Any] = {}
    with suppress(StartRefused):  # the start reports a record that cannot be read
        record = HostDirectory(settings_from("host", given, config, file).data).load()
        stored = record.options if record else {}
    kept = {name: raw for name, raw in sorted((stored | chosen).items()) if name in _STORED - forgotten}
    inherited = {name: kept[name] for name in kept.keys() - chosen.keys()}
    return replace(settings_from("host", {**inherited, **given}, config, file), stored_options=kept)
