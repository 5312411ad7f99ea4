"""The interfaces through which a replica's loop (ready_loop) calls its collaborators."""

from collections.abc import Iterable
from typing import Any, Protocol

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from twisted_kv.consensus.types import Entry, Position, SnapshotSource, SoftState
from twisted_kv.state_machine.members import Members


class IReplicaListener(Protocol):
    """Receives a replica's notifications and requests."""

    def on_applied(self, entries: tuple[Entry, ...]) -> None:
        """Called after these entries were applied."""

    def on_released(self) -> None:
        """Called when a long-running command has finished, and its shards are no longer reserved."""

    def on_soft_state(self, soft_state: SoftState) -> None:
        """Called when the role, term or leader has changed."""

    def on_fetch_requested(self, source: SnapshotSource) -> None:
        """Called when the core needs a peer's snapshot, because that peer has compacted the missing entries."""

    def free_disk_space(self) -> Deferred[None]:
        """Free disk space after a failed save; fires when the save should be tried again."""

    def on_directory_outdated(self, index: int) -> None:
        """Called if the log is missing acknowledged entries up to this index. The replica must stop."""

    def change_members(self, proposed: Members, position: Position) -> bool:
        """Apply the membership change at this log position. Return whether it took effect.

        If it changes the voters, this core ends, and the listener continues with another one.
        """

    def wait_for_members(self) -> Deferred[None]:
        """Fire when all applied membership changes are on disk."""

    def learn_members(self, endpoint: str) -> Deferred[bool]:
        """Fetch and save the membership record of the peer at ``endpoint``. Fire with False on failure."""

    def on_failed(self, failure: Failure) -> None:
        """Called when the replica has stopped after an error. It has answered nothing since that error."""


class IThrottle(Protocol):
    """Limits the writes of clients (replica/log/catch_up and disk_pressure)."""

    def throttle_write(self, size: int) -> None:
        """Count a write of this size, or raise Overloaded if it must not be logged now."""


class IMessenger(Protocol):
    """Exchanges the messages of the core with peers (replica/log/peer_messages)."""

    def send(self, messages: Iterable[Any]) -> None:
        """Send each message to its receiver."""

    def repeat_heartbeats(self) -> None:
        """Resend the last heartbeat, or heartbeat response, to each peer."""

    def decode(self, body: bytes) -> tuple[Any, ...]:
        """Return the messages in a request."""
