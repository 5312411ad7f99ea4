"""Tracks which part of its range a watch may read, so that it notices when a permission change hides or reveals keys.

This is tracked for each shard, because the groups learn of a change one after the other. The terms are those of
state_machine/readable_ranges.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from twisted_kv.errors import NotAuthorized
from twisted_kv.state_machine.commands import KeyRange
from twisted_kv.state_machine.readable_ranges import ANY, NO_KEYS, UNKNOWN, WHOLE_RANGE, fingerprint, readable_part


class WatchPermissions:
    """The permissions under which a watch has received its changes.

    Args:
        shards, part: the shards in the position from which the watch resumes, and the ``part`` stored there.

    Attributes:
        part: the readable part of the range; UNKNOWN while the groups disagree.
        revocation: the last error that ``report_revocation`` has returned.
    """

    def __init__(self, bounds: KeyRange, shards: Iterable[int], part: int) -> None:
        self.part = part
        self.revocation: NotAuthorized | None = None
        self._bounds = bounds
        # Shard → the readable part, and the fingerprint of all readable prefixes.
        self._known = dict.fromkeys(shards, (part, UNKNOWN))
        self._is_revoked = False

    @property
    def is_blind(self) -> bool:
        """Whether some group allows the watch to read no key."""
        return any(part == NO_KEYS for part, _ in self._known.values())

    def expectation(self, shards: Iterable[int]) -> int:
        """Return the expectation for a request for these shards."""
        known = {self._known.get(shard, (WHOLE_RANGE, UNKNOWN)) for shard in shards}
        expectations = {WHOLE_RANGE if part == WHOLE_RANGE else prefixes for part, prefixes in known}
        return expectations.pop() if len(expectations) == 1 else UNKNOWN

    def update(self, shards: Collection[int], readable: Sequence[str] | None) -> bool:
        """Store the permissions in a response for these shards; return whether the readable part has changed."""
        if readable is None:
            return False
        part = readable_part(readable, self._bounds)
        has_changed = any(self._known[shard][0] != part for shard in shards if shard in self._known)
        self._is_revoked |= has_changed and part == NO_KEYS
        self._known.update(dict.fromkeys(shards, (part, fingerprint(readable))))
        self.part = part if all(each == part for each, _ in self._known.values()) else UNKNOWN
        return has_changed

    def start(self, shards: Collection[int], readable: Sequence[str] | None) -> None:
        """As ``update``, for new positions. An older server does not report permissions, and counts as allowing all."""
        self.update(shards, ("",) if readable is None else readable)
        if readable is None:
            self._known.update(dict.fromkeys(shards, (WHOLE_RANGE, ANY)))

    def restrict(self, shards: Iterable[int]) -> None:
        """Forget all other shards, which a position of a wider watch contains."""
        self._known = {shard: self._known[shard] for shard in shards if shard in self._known}

    def were_used_for(self, fingerprints: Iterable[int]) -> bool:
        """Return whether a page of keys was read under known permissions."""
        known = {prefixes for _, prefixes in self._known.values()}
        return ANY in known or known.issuperset(fingerprints)

    @property
    def is_revoked(self) -> bool:
        """Whether the watch has lost the permission for all its keys, and has not reported that."""
        return self._is_revoked and self.is_blind

    def report_revocation(self) -> NotAuthorized:
        """Return the error for a revocation, which is then no longer pending."""
        self._is_revoked = False
        self.revocation = NotAuthorized("the user may no longer read the watched keys; an administrator can grant it")
        return self.revocation
