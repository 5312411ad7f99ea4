"""Tracks which part of its range a watch may read, so that it notices when a permission change hides or reveals keys.

This is tracked for each shard, because the groups learn of a change at different times. The terms are defined in
state_machine/readable_ranges.
"""

from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from twisted_kv.errors import NotAuthorized
from twisted_kv.state_machine.commands import KeyRange
from twisted_kv.state_machine.readable_ranges import ANY, NO_KEYS, UNKNOWN, WHOLE_RANGE, fingerprint, readable_part


class Readable(NamedTuple):
    """Summarizes the read permissions under which a watch received its changes.

    Attributes:
        part: identifies the part of the watch's range that the user may read.
        prefixes: the fingerprint of all prefixes that the user may read. It does not depend on the range, so it can be
            compared when a watch of a different range resumes from the position.
    """

    part: int
    prefixes: int


UNREPORTED: Final = Readable(ANY, ANY)
"""No permissions are known: there is no user, or the position was saved by version 0.3.0 or earlier.

The next reported permissions count as unchanged.
"""


class WatchPermissions:
    """Tracks, for each shard, the read permissions under which a watch has received its changes.

    Args:
        shards, readable: the shards and the permissions recorded in the position from which the watch resumes.

    Attributes:
        readable: the permissions to record in new positions. A field is UNKNOWN while the groups disagree on it.
        revocation: the last error that ``report_revocation`` has returned.
    """

    def __init__(self, bounds: KeyRange, shards: Iterable[int], readable: Readable) -> None:
        self.readable = readable
        self.revocation: NotAuthorized | None = None
        self._bounds = bounds
        self._known = dict.fromkeys(shards, readable)
        self._is_revoked = False

    @property
    def is_blind(self) -> bool:
        """Whether at least one group reports that the user may read none of the watched keys."""
        return any(part == NO_KEYS for part, _ in self._known.values())

    def expectation(self, shards: Iterable[int]) -> int:
        """Return the value that tells the server which permissions the watch expects for these shards.

        The server answers immediately if the actual permissions differ.
        """
        known = {self._known.get(shard, UNREPORTED) for shard in shards}
        expectations = {WHOLE_RANGE if part == WHOLE_RANGE else prefixes for part, prefixes in known}
        return UNKNOWN if UNREPORTED in known else _agreed(expectations)

    def update(self, shards: Collection[int], readable: Sequence[str] | None) -> bool:
        """Store the readable prefixes that a server reported for these shards.

        Return whether the part of the watched range that the user may read has changed.
        """
        if readable is None:
            return False
        new = Readable(readable_part(readable, self._bounds), fingerprint(readable))
        before = {self._known.get(shard, UNREPORTED) for shard in shards} - {UNREPORTED}
        has_changed = any(old.part != new.part and old.prefixes != new.prefixes for old in before)
        self._is_revoked |= has_changed and new.part == NO_KEYS
        self._known.update(dict.fromkeys(shards, new))
        known = {new, *self._known.values()} - {UNREPORTED}
        self.readable = Readable(_agreed({each.part for each in known}), _agreed({each.prefixes for each in known}))
        return has_changed

    def start(self, shards: Collection[int], readable: Sequence[str] | None) -> None:
        """Store the readable prefixes for shards that the watch starts to follow.

        Unlike ``update``, this discards the shards' earlier permissions if the server reported none.
        """
        self.update(shards, readable)
        if readable is None:
            self._known.update(dict.fromkeys(shards, UNREPORTED))

    def restrict(self, shards: Iterable[int]) -> None:
        """Discard the permissions of all other shards. A watch that resumes from a wider watch's position has some."""
        self._known = {shard: self._known[shard] for shard in shards if shard in self._known}

    def were_used_for(self, fingerprints: Iterable[int]) -> bool:
        """Return whether a page of keys was read under the same permissions as this watch's changes.

        ``fingerprints`` identifies the permissions under which the groups read the page.
        """
        known = {prefixes for _, prefixes in self._known.values()}
        return ANY in known or known.issuperset(fingerprints)

    @property
    def is_revoked(self) -> bool:
        """Whether the watch has lost the permission for all its keys, and has not reported that yet."""
        return self._is_revoked and self.is_blind

    def report_revocation(self) -> NotAuthorized:
        """Return the error for a revocation, and mark it as reported."""
        self._is_revoked = False
        self.revocation = NotAuthorized("the user may no longer read the watched keys; an administrator can grant it")
        return self.revocation


def _agreed(values: set[int]) -> int:
    return values.pop() if len(values) == 1 else UNKNOWN
