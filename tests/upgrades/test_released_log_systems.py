"""Operators filter logs by the field ``system``, so a logger keeps its name when its code moves."""

from pathlib import Path

from twisted.logger import Logger

from tests.support.package_modules import import_modules

RELEASED = Path(__file__).with_name("log_systems.txt")
"""The names in commit c818954e."""


def systems():
    """Yield the names of the loggers of all modules and classes."""
    for module in import_modules("twisted_kv.simulation"):
        for value in vars(module).values():
            # isinstance would make Django load its settings.
            if issubclass(type(value), type) and value.__module__ == module.__name__:
                value = getattr(value, "log", None) or Logger(getattr(value, "_log_system", ""))
            if type(value) is Logger and value.namespace:
                yield value.namespace


def test_loggers_have_their_released_names():
    assert sorted(set(RELEASED.read_text().split()) - set(systems())) == []
