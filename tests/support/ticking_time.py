"""A replacement for a module's ``time``, so that a test need not wait."""

from itertools import count
from types import SimpleNamespace


def ticking_time(seconds):
    """Return a stand-in for the ``time`` module, whose ``monotonic`` advances by this much with each call."""
    return SimpleNamespace(monotonic=count(0.0, seconds).__next__)
