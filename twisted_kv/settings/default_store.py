"""Lets the pytest plugin, which must import nothing that takes time, learn of clients without controllers."""

from collections.abc import Callable
from typing import Final

before_first_use: Final[list[Callable[[], None]]] = []
"""Functions that are removed and called before the next client looks for its controllers in the environment."""
