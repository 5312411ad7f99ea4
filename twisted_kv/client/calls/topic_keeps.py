"""Remembers the retention that a program has given to ``Clerk.topic``, for steps that only name their topic."""

from typing import Final

from msgspec.structs import replace

from twisted_kv.client.calls.leases import Seconds
from twisted_kv.client.calls.transactions import Publish

TOPICS_MAX: Final = 10_000


class TopicKeeps:
    """The retention of the topics that were opened last. Several threads may use it."""

    def __init__(self) -> None:
        self._keeps: dict[str, Seconds] = {}

    def remember(self, name: str, keep: Seconds) -> None:
        """Record a topic's retention."""
        self._keeps[name] = keep
        if len(self._keeps) > 2 * TOPICS_MAX:
            self._keeps = dict([*self._keeps.items()][-TOPICS_MAX:])

    def complete(self, step: Publish) -> Publish:
        """Return the step with its topic's retention, unless it has one or none is known."""
        keep = self._keeps.get(step.topic) if step.keep is None and isinstance(step.topic, str) else None
        return step if keep is None else replace(step, keep=keep)
