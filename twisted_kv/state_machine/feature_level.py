"""Feature levels: which commands the log of a group may contain.

A version that does not know a command would stop when it applied it. One that does not know a field would ignore it,
and diverge from the other replicas. So each new command or field belongs to a level. A group starts at level 0. Its
leader raises the level with a command when every member understands the next one, and uses no feature of a level until
then. A version refuses to open a directory whose level it does not understand.

New features join the highest level until it is released, and then start the next one. Level 0 is that of commit
c818954e, and level 1 that of commit 087eefe5; level 2 is that of version 0.2.0. Level 3 is that of commit ca0f87fe and
of version 0.3.0. Level 4 is that of version 0.4.0. Level 5 is that of version 0.5.0. Level 6 is in no release yet.

Level 1 has transactions over several shards, or with more than 128 steps. Level 2 has those with scans, more than 1,000
steps or conditions, or more than 4 MiB in several shards; shared locks for reads; jobs in two requests; small changes
of Redis' collections, and consumer groups; and the memory limit. Level 3 divides long work, evicts sessions, keeps
older listeners from erasing consumer groups, and has bulk writes, maintenance and the settings for leaders. Level 4 can
cancel moves, abandon lost groups, rotate passwords, and conclude transactions without a lock in their coordinating
group. Level 5 records finished moves, the revision floor and the number of groups in the controllers, keeps histories
only for watched ranges, lets a new group skip old configurations, and has rate limits and quotas. Level 6 lets existing
jobs fail or be retried in a full store, and evicts collection pages only with Redis keys.

Apart from a few small cases, the code for older versions is in the modules below. Two of them are also used between
current versions: older_listeners, because a server cannot tell a listener's version, and Redis' older_servers, which
checks why a write is waiting.

- ``storage/conversion``, ``storage/older_members``: used when a directory is opened, for files of an older format.
- ``state_machine/group/older_commands``: used until the log has a command of the current format, for the entries in a
  converted log.
- ``state_machine/keys/older_listeners``: used when a transaction puts a stream of Redis, for listeners that would erase
  its consumer groups.
- ``replica/handlers/older_groups``: used when a shard would move, for groups whose keys have an older format.
- ``client/batching/older_servers``: used after a rejection, for servers that do not know a call.
- ``client/coordination/older_queue``: used after a rejection, for jobs in a group below feature level 2.
- ``listeners/redis/older_servers``: used after a rejection, or when a write waits for a second, for groups that know no
  edits, or no large transactions or none across shards.
- ``listeners/etcd/older_reads``: used after a rejection, for ranges at a revision, if the leader cannot read them.
"""

from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from twisted_kv._version import __version__
from twisted_kv.errors import StartRefused

FEATURE_LEVEL: Final = 6
"""The highest level that this version understands."""
RESTORES_LEVEL: Final = 1
"""The controllers store from which clusters backups were restored."""
CROSS_SHARD_LEVEL: Final = 1
"""Transactions can have keys of several shards, and more than LEVEL_0_STEPS_MAX steps."""
HOSTS_LEVEL: Final = 1
"""The controllers store the table of hosts, and exchange shards."""
MEMORY_LEVEL: Final = 2
"""A group can be full, and then refuses growth."""
JOBS_LEVEL: Final = 2
"""One operation takes or finishes a job of a queue."""
SHARING_LEVEL: Final = 2
"""Transactions that only read a key can lock it together."""
LARGE_LEVEL: Final = 2
"""Transactions can have STEPS_MAX steps and 16 MiB, and a condition can count the keys of a range."""
EDITS_LEVEL: Final = 2
"""An operation can carry only the difference between the old value and the new one."""
DROPPED_HOSTS_LEVEL: Final = 2
"""The table of hosts remembers deleted hosts, so that their certificates stay revoked."""
LEADERS_LEVEL: Final = 3
"""The table of hosts stores where leaders should run, the maintenance of a host, and scheduled backups."""
EVICTION_LEVEL: Final = 3
"""A group's clock measures how long sessions have been idle, and the leader evicts the idle ones."""
PIECES_LEVEL: Final = 3
"""Large commands are logged in fragments, and long transactions and mass expiry are executed in pieces."""
BULK_LEVEL: Final = 3
"""One operation puts or deletes many keys of a shard."""
MOVES_LEVEL: Final = 4
"""A move can be cancelled until its freeze, and a lost group can be abandoned."""
ROTATION_LEVEL: Final = 4
"""The user table stores previous passwords, which stay valid for a grace period."""
CONCLUDE_LEVEL: Final = 4
"""The coordinating group of a transaction executes its own part in the decision, without a lock."""
LOSSES_LEVEL: Final = 5
"""The controllers record finished moves and the revision floor, from which a recovered group continues."""
GROUPS_LEVEL: Final = 5
"""The table of hosts stores ``--groups``, and the number of replica slots in use."""
RANGES_LEVEL: Final = 5
"""A shard's history can record only the ranges that are watched."""
SKIPPING_LEVEL: Final = 5
"""A new group skips the configurations from before it joined."""
OLDER_WORKERS_LEVEL: Final = 5
"""A worker that does not support partitions leaves a mark in a queue that has some."""
RATES_LEVEL: Final = 5
"""A user can be edited, and the user table stores rate limits."""
QUOTAS_LEVEL: Final = 5
"""The user table stores quotas, and a group enforces them and evicts keys."""
SAFE_DEFAULTS_LEVEL: Final = 6
"""The keys of an existing job may grow a little in a full store, and only Redis keys have pages."""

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


def lacks_transaction_rules(level: int, source_level: int) -> bool:
    """Return whether a group at ``level`` may be unable to take over locks and open transactions.

    ``source_level`` is the feature level of the group from which they would be moved.
    """
    return level < CROSS_SHARD_LEVEL or level < LARGE_LEVEL <= source_level


class LevelState:
    """The feature level of a state machine, which determines the rules by which its log is applied.

    Args:
        store: called with space, name and value of each row that changes; None deletes it.

    Attributes:
        has_begun: whether a command of the current format was applied.
        old_facts: state that commands of the old format pass on to later commands. It is kept only until ``has_begun``
            is true (state_machine/group/older_commands).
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
