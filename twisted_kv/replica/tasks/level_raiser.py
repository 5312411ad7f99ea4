"""Raises a group's feature level (state_machine/feature_level).

A leader raises it to LEVEL_MIN immediately, because no older version can take part in the group. Until then, it serves
no requests, runs no tasks, and logs nothing else.

A higher level needs the support of all members. A member that has sent no message since this process started counts as
LEVEL_MIN. A group with a dead member therefore keeps its level until that member, or a learner in its place, is back,
or until an administrator replaces it. The exception is a group that waits for shards, since a group at a higher level
may withhold them. After a few seconds, it goes on without the members that it has not heard from.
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
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL, LEVEL_MIN

_log: Final = Logger(__name__)
CHECK_SECONDS: Final = 0.2
WAITING_CHECKS_MAX: Final = 25
"""The number of checks for which a group waits for shards before it ignores silent members."""


class LevelRaiser:
    """Raises the level while its replica is the leader.

    Args:
        level: returns the group's current level.
        peer_levels: returns the feature level that each node's version supports.
        others: returns the group's other nodes.
        log_fields: fields that name this member in log messages.
        understood: the level that this program supports.
        waits_for_shards: returns whether shards are moving to the group.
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
        waits_for_shards: Callable[[], bool] = lambda: False,
    ) -> None:
        self._replica = replica
        self._level = level
        self._peer_levels = peer_levels
        self._others = others
        self._log_fields = log_fields
        self._supported = understood
        self._waits_for_shards = waits_for_shards
        self._waiting_checks = 0
        self._stopped = False
        self._timer = Timer(clock)

    def start(self) -> None:
        """Check periodically until the group has the level that this version supports."""
        if not self._stopped and self._level() < self._supported:
            self._timer.start(CHECK_SECONDS, self._check)

    def on_role_change(self) -> None:
        """Check immediately if this replica has become the leader of a group below LEVEL_MIN."""
        if self._replica.is_leader and self._timer.is_running and self._level() < LEVEL_MIN:
            self._timer.start(0, self._check)

    def stop(self) -> None:
        """Stop checking, and do not resume when a pending command ends."""
        self._stopped = True
        self._timer.stop()

    def _check(self) -> None:
        is_waiting = self._replica.is_leader and self._waits_for_shards()
        self._waiting_checks = self._waiting_checks + 1 if is_waiting else 0
        unheard = self._supported if self._waiting_checks > WAITING_CHECKS_MAX else LEVEL_MIN
        understood = min([self._supported, *(self._peer_levels().get(node, unheard) for node in self._others())])
        if not self._replica.is_leader or understood <= self._level():
            self.start()
            return
        try:
            # The controllers use the same encoding for this command.
            raised = self._replica.submit_raise(GROUP_COMMANDS.encode(RaiseLevel(understood, __version__)))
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
