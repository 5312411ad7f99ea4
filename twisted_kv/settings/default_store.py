"""Lets the pytest plugin, which must avoid slow imports, redirect clients that specify no controllers."""

from collections.abc import Callable
from typing import Final

stand_ins: Final[list[Callable[[], str | None]]] = []
"""The last of these functions returns the endpoint that replaces the controllers in the environment, or None."""
