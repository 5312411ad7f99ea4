"""Checks the changes that a client receives from watches against the reference model's history.

A watch must not skip a change of a key. It may restart from the current state if it reports a resync. Each key then
continues from the revision that was read.
"""

from typing import Final

from twisted_kv.client.coordination.watched_changes import Change
from twisted_kv.simulation.checkers.independent_rules import shard_of_key
from twisted_kv.simulation.checkers.model_history import Place
from twisted_kv.simulation.checkers.reference_model import ReferenceModel

MISSING_MAX: Final = 3


class WatchedChanges:
    """Tracks and checks what one client has received from successive watches on a prefix.

    Args:
        shards: number of shards.

    Attributes:
        violations: wrong changes, as texts.
    """

    def __init__(self, model: ReferenceModel, shards: int, prefix: str) -> None:
        self.violations: list[str] = []
        self._model = model
        self._shards = shards
        self._prefix = prefix
        self._known: dict[str, int] = {}
        self._last: dict[int, Place] = {}
        # Each shard's revision when the watch was requested, and the revision after which no change can be missed (None
        # until that is known).
        self._requested: list[int] = []
        self._complete_since: list[int] | None = None
        self._has_state = False
        self._lost_before = 0

    def begin(self) -> None:
        """Record a request for a watch that returns only future changes."""
        self._forget()
        self._has_state = False

    def begin_with_state(self) -> None:
        """Record a request for a watch that starts with the current state."""
        self._forget()
        self._lost_before = -1

    def started(self) -> None:
        """Record the watch's confirmation that no later change can be missed."""
        if self._complete_since is None and not self._has_state:
            self._complete_since = self._revisions()
            for shard, revision in self._model.early_revisions:
                self._complete_since[shard] = max(self._complete_since[shard], revision)

    def is_early(self, change: Change) -> bool:
        """Return whether a change comes from an unfinished long command, which the model has not executed yet."""
        shard = shard_of_key(change.key, self._shards)
        return (shard, change.revision) in self._model.early_revisions and change.revision > self._model.revision_of(
            shard
        )

    def add(self, change: Change) -> None:
        """Check the next change."""
        if (change.revision, change.key) in self._model.history_of(shard_of_key(change.key, self._shards)).lost:
            self._known[change.key] = change.revision  # it was sent before the loss, and the watch must resync later
        elif not change.resync:
            self._add_change(change)
        elif change.key:
            self._add_present(change)
        else:
            if self._model.lost_changes <= self._lost_before:
                self.violations.append("a watch begins again, although no server has lost changes")
            self._forget()
            self._has_state = True

    def missing(self) -> str:
        """Return some of the keys whose last change the client has not seen."""
        found = [
            f"{key} (revision {changes[-1].revision}, known: {self._known.get(key)})"
            for shard in range(self._shards)
            for key, changes in self._model.history_of(shard).by_key.items()
            if key.startswith(self._prefix) and not self._is_known(shard, key)
        ]
        return ", ".join(found[:MISSING_MAX])

    def _is_known(self, shard: int, key: str) -> bool:
        last = self._model.history_of(shard).by_key[key][-1]
        if key in self._known:
            return self._known[key] == last.revision
        if self._has_state:
            return last.new is None  # it was deleted before the state was read
        return self._complete_since is not None and last.revision <= self._complete_since[shard]

    def _forget(self) -> None:
        self._known, self._last, self._complete_since = {}, {}, None
        self._requested = self._revisions()
        self._lost_before = self._model.lost_changes

    def _revisions(self) -> list[int]:
        return [self._model.revision_of(shard) for shard in range(self._shards)]

    def _add_present(self, change: Change) -> None:
        logged, _ = self._model.history_of(shard_of_key(change.key, self._shards)).find(change.key, change.revision)
        if not self._has_state or change.key in self._known:
            self.violations.append(f"{change.key} is returned twice, or not after the beginning of the state")
        if logged is None or logged.new is None or logged.new.value != change.value:
            self.violations.append(f"{change} was never the state of the key: {logged}")
        self._known[change.key] = change.revision

    def _add_change(self, change: Change) -> None:
        key = change.key
        shard = shard_of_key(key, self._shards)
        logged, before = self._model.history_of(shard).find(key, change.revision)
        if logged is None:
            self.violations.append(f"{change} was never committed")
            return
        values = tuple([entry and entry.value for entry in (logged.new, logged.old)])
        if values != (change.value, change.previous):
            self.violations.append(f"{change} has other values than {logged}")
        if self._has_state and self._complete_since is None:
            self._complete_since = self._revisions()  # the initial state has now been read completely
        if key in self._known:
            if self._known[key] != before:
                self.violations.append(f"{change} follows revision {self._known[key]}, not {before}")
        elif not self._has_state:
            if change.revision <= self._requested[shard]:
                self.violations.append(f"{change} is older than the watch, of revision {self._requested[shard]}")
            if self._complete_since is not None and before > self._complete_since[shard]:
                self.violations.append(f"{change} comes without revision {before}")
        if logged.place <= self._last.get(shard, (0, "")):
            self.violations.append(f"{change} comes after {self._last[shard]}")
        self._known[key], self._last[shard] = change.revision, logged.place
