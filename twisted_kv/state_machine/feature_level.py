"""Feature levels: which commands the log of a group may contain.

A version that does not know a command would stop when it applied it. One that does not know a field would ignore it,
and diverge from the other replicas. So each new command or field belongs to a level. A group starts at level 0. Its
leader raises the level with a command when every member understands the next one, and uses no feature of a level until
then. A version refuses to open a directory whose level it does not understand.

A version serves requests only from LEVEL_MIN on. The leader of a group below it does nothing but raise the level
(replica/tasks/level_raiser), so only the code that applies log entries deals with lower levels (state_machine/replay).

New features join the highest level until it is released, and then start the next one. Level 5 is that of version 0.5.0.
Level 6 is that of version 0.6.0.
"""

from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from twisted_kv._version import __version__
from twisted_kv.errors import StartRefused

FEATURE_LEVEL: Final = 6
"""The highest level that this version understands."""
LEVEL_MIN: Final = 5
"""The level of the oldest version whose servers can run beside this one."""
SAFE_DEFAULTS_LEVEL: Final = 6
"""The keys of an existing job may grow a little in a full store, and only Redis keys have pages."""
BATCH_LEVEL: Final = 6
"""Cross-group transactions are committed in batches (batch_commands)."""
JOURNAL_LEVEL: Final = 6
"""Groups have stamps, and shards have journals (journal_commands)."""
TOPIC_LEVEL: Final = 6
"""Transactions can publish events (keys/topics)."""
PRIORITY_LEVEL: Final = 6
"""A take prefers the jobs with the highest priority (keys/job_names)."""

LEVEL_SPACE: Final = "level"
LEVEL_ROW: Final = "current"


class FeatureLevel(msgspec.Struct, frozen=True, omit_defaults=True):
    """The feature level of a group, stored as JSON."""

    level: int = 0


def check_level(level: int, source: str = "") -> None:
    """Raise StartRefused if this version does not understand the level. ``source`` names the version that raised it."""
    if level > FEATURE_LEVEL:
        raise StartRefused(
            f"this directory has feature level {level}{source}; version {__version__} understands levels up to "
            f"{FEATURE_LEVEL}: start a newer version"
        )


class LevelState:
    """The feature level of a state machine, which determines the rules by which its log is applied.

    Args:
        store: called with space, name and value of each row that changes; None deletes it.

    Attributes:
        has_begun: whether a command of the current format was applied.
        old_facts: state that commands of the old format pass on to later commands. It is kept only until ``has_begun``
            is true (state_machine/replay/old_commands).
    """

    def __init__(self, store: Callable[[str, str, str | None], None]) -> None:
        self._store = store
        self._current = FeatureLevel()
        self.has_begun = False
        self.old_facts: dict[str, int] = {}

    @property
    def level(self) -> int:
        """The level that the last applied RaiseLevel has set; 0 before the first."""
        return self._current.level

    def begin(self) -> None:
        """Start level 0 and discard ``old_facts``. This is called for the first command of the current format."""
        for name in [*self.old_facts]:
            self.set_old_fact(name, 0)
        self._set(FeatureLevel())

    def raise_to(self, level: int, version: str) -> bool:
        """Store a level that a leader running ``version`` has raised. Return False if it was already reached.

        Raises:
            StartRefused: the running version does not understand it.
        """
        check_level(level, f", by twisted-kv {version}")
        if level <= self.level:
            return False
        self._set(FeatureLevel(level))
        return True

    def set_old_fact(self, name: str, number: int) -> None:
        """Set an item of ``old_facts`` and store it, or delete the item if ``number`` is 0."""
        if number:
            self.old_facts[name] = number
            self._store(LEVEL_SPACE, name, str(number))
        elif self.old_facts.pop(name, 0):
            self._store(LEVEL_SPACE, name, None)

    def rows(self) -> Iterator[tuple[str, str, str]]:
        """Yield space, name and value of all rows."""
        if self.has_begun:
            yield LEVEL_SPACE, LEVEL_ROW, msgspec.json.encode(self._current).decode()
        for name, number in sorted(self.old_facts.items()):
            yield LEVEL_SPACE, name, str(number)

    def load(self, name: str, value: str | bytes) -> None:
        """Restore a stored row.

        Raises:
            StartRefused: this version does not understand the level.
        """
        if name == LEVEL_ROW:
            self._current, self.has_begun = msgspec.json.decode(value, type=FeatureLevel), True
            check_level(self.level)
        else:
            self.old_facts[name] = int(value)

    def _set(self, level: FeatureLevel) -> None:
        self._current, self.has_begun = level, True
        self._store(LEVEL_SPACE, LEVEL_ROW, msgspec.json.encode(level).decode())
