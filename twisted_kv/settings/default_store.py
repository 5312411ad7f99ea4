"""Lets the pytest plugin, which must avoid slow imports, redirect clients that specify no controllers."""

from collections.abc import Callable
from typing import Final

stand_ins: Final[list[Callable[[], str | None]]] = []
"""Functions that return a test store's endpoint, or None. The last one overrides the environment's controllers."""
