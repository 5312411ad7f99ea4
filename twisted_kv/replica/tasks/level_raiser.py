"""Raises a group's feature level when all its members support a higher one (state_machine/feature_level).

The leader checks this frequently. A member that has sent no message since this process started counts as level 0. A
group with a dead member therefore keeps its level until that member, or a learner in its place, is back, or until an
administrator replaces it.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv._version import __version__
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.consensus.types import NodeID, NotLeader
from twisted_kv.errors import Overloaded
from twisted_kv.replica.log.pending import LeadershipLost, Overwritten
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done, RaiseLevel
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL

_log: Final = Logger("twisted_kv.replica.level_raiser.LevelRaiser")
CHECK_SECONDS: Final = 0.2
FIRST_RAISE_SECONDS: Final = 1.0
"""How long a new group's first leader waits to learn the other members' levels."""


class LevelRaiser:
    """Raises the level while its replica is the leader.

    Args:
        level: returns the group's current level.
        peer_levels: returns the feature level that each node's version supports.
        others: returns the group's other nodes.
        log_fields: fields that name this member in log messages.
        understood: the level that this program supports.
    """

    def __init__(
        self,
        replica: Replica,
        level: Callable[[], int],
        peer_levels: Callable[[], Mapping[NodeID, int]],
        others: Callable[[], Collection[NodeID]],
        clock: IReactorTime,
        log_fields: Mapping[str, Any],
        understood: int = FEATURE_LEVEL,
    ) -> None:
        self._replica = replica
        self._level = level
        self._peer_levels = peer_levels
        self._others = others
        self._log_fields = log_fields
        self._supported = understood
        self._stopped = False
        self._clock = clock
        self._first_raise_due: float | None = None
        self._timer = Timer(clock)

    def start(self) -> None:
        """Check periodically until the group has the level that this version supports."""
        if not self._stopped and self._level() < self._supported:
            self._timer.start(CHECK_SECONDS, self._check)

    @property
    def delays_tasks(self) -> bool:
        """Whether background tasks must wait, because this is a new group's leader that is about to raise the level.

        Until the level is raised, the group looks like one that runs an old version, so its shard moves could not be
        canceled.
        """
        due = self._first_raise_due
        return due is not None and self._level() == 0 < self._supported and self._clock.seconds() < due

    def on_role_change(self) -> None:
        """Check immediately if this replica has become the leader of a new group."""
        if self._replica.is_leader and self._first_raise_due is None and self._timer.is_running and not self._level():
            self._first_raise_due = self._clock.seconds() + FIRST_RAISE_SECONDS
            self._timer.start(0, self._check)

    def stop(self) -> None:
        """Stop checking, and do not resume when a pending command ends."""
        self._stopped = True
        self._timer.stop()

    def _check(self) -> None:
        understood = min([self._supported, *(self._peer_levels().get(node, 0) for node in self._others())])
        if not self._replica.is_leader or understood <= self._level():
            self.start()
            return
        try:
            # The controllers use the same encoding for this command.
            raised = self._replica.submit(GROUP_COMMANDS.encode(RaiseLevel(understood, __version__)))
        except NotLeader, Overloaded:
            self.start()
            return
        raised.addCallbacks(self._on_raised, self._on_failed, callbackArgs=(understood,))

    def _on_raised(self, reply: Any, level: int) -> None:
        if reply == Done(True):
            _log.info("Feature level {feature_level}", event="level_raised", **self._log_fields, feature_level=level)
        self.start()

    def _on_failed(self, failure: Failure) -> None:
        failure.trap(LeadershipLost, Overwritten)
        self.start()
