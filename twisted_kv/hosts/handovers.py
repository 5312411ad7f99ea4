"""Follows the handovers of leadership that the placement has ordered, and notices those that fail.

A group takes no writes during a handover. So a host that does not take the lead, or loses it again at once, is not
asked again for a time, which grows with each failure.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from twisted_kv.placement.layout import ObservedGroup, PlacementStep

HANDOVER_SECONDS: Final = 3.0
KEPT_SECONDS: Final = 30.0
"""A handover has succeeded if the new leader still leads after this time."""
PAUSES_SECONDS: Final = (15.0, 60.0, 240.0, 960.0)
"""After the first failure of a host, after the second one, and so on."""


class Handovers:
    """The handovers that one controller has ordered."""

    def __init__(self) -> None:
        self._ordered: dict[int, tuple[PlacementStep, float]] = {}  # gid → the last step, and its time
        self._failures: dict[str, tuple[int, float]] = {}  # id of a host → their number, and the end of its pause

    def add(self, now: float, step: PlacementStep) -> None:
        """Record that a LEAD was sent."""
        self._ordered[step.gid] = step, now

    def check(self, now: float, groups: Mapping[int, ObservedGroup]) -> None:
        """Compare the orders with the present leaders."""
        for gid, (step, ordered_at) in [*self._ordered.items()]:
            state, seconds = groups.get(gid), now - ordered_at
            is_leading = state is not None and state.members.leader == step.node
            if seconds >= KEPT_SECONDS:
                del self._ordered[gid]
                if is_leading and not self.is_pausing(now, step.host):
                    self._failures.pop(step.host, None)
            elif state is not None and not is_leading and seconds >= HANDOVER_SECONDS:
                del self._ordered[gid]
                # The host is not to blame if it was stopped, or if an administrator has chosen another leader.
                chosen = state.members.chosen_seconds
                if step.node in state.answering and (chosen is None or chosen > seconds):
                    self._note_failure(now, step.host)

    def pending(self, groups: Mapping[int, ObservedGroup]) -> frozenset[int]:
        """Return the gids of the groups whose ordered leader does not lead, and has not failed yet."""
        leaders = {gid: state.members.leader for gid, state in groups.items()}
        return frozenset([gid for gid, (step, _) in self._ordered.items() if leaders.get(gid) != step.node])

    def is_pausing(self, now: float, id: str) -> bool:
        """Return whether a host must not be given a leader now."""
        return id in self._failures and now < self._failures[id][1]

    def _note_failure(self, now: float, id: str) -> None:
        if not self.is_pausing(now, id):
            count = self._failures.get(id, (0, 0.0))[0]
            self._failures[id] = count + 1, now + PAUSES_SECONDS[min(count, len(PAUSES_SECONDS) - 1)]
