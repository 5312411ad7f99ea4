"""Operators filter logs by the field ``system``, so a logger keeps its name when its code moves."""

import importlib
import pkgutil
from pathlib import Path

from twisted.logger import Logger

import twisted_kv

RELEASED = Path(__file__).with_name("log_systems.txt")
"""The names in commit c818954e."""


def systems():
    """Yield the names of the loggers of all modules and classes."""
    for found in pkgutil.walk_packages(twisted_kv.__path__, "twisted_kv."):
        if found.name.endswith("__main__") or found.name.startswith("twisted_kv.simulation"):
            continue
        for value in vars(importlib.import_module(found.name)).values():
            if isinstance(value, type) and value.__module__ == found.name:
                value = getattr(value, "log", None) or Logger(getattr(value, "_log_system", ""))
            if isinstance(value, Logger) and value.namespace:
                yield value.namespace


def test_loggers_have_their_released_names():
    assert sorted(set(RELEASED.read_text().split()) - set(systems())) == []
