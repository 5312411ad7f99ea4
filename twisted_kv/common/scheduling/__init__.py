"""Helpers for timers, background tasks, backoff, Deferreds, and the callers that share a leader.

Start with ``tasks``, which most of the package uses. The other modules can be read independently.
"""
