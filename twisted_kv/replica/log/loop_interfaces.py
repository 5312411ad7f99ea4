"""What the loop of a replica (ready_loop) expects of the objects around it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Protocol

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from twisted_kv.consensus.types import Entry, Position, SnapshotSource, SoftState
from twisted_kv.state_machine.members import Members


class IReplicaListener(Protocol):
    """Is notified of what the replica has done."""

    def on_applied(self, entries: tuple[Entry, ...]) -> None:
        """These entries were applied."""

    def on_released(self) -> None:
        """The shards of a long command are no longer held, and its changes are complete."""

    def on_soft_state(self, soft_state: SoftState) -> None:
        """Role, term or leader changed."""

    def on_fetch_requested(self, source: SnapshotSource) -> None:
        """The core is behind the log of a peer and needs its snapshot."""

    def free_disk_space(self) -> Deferred[None]:
        """Free disk space after a failed save; fires when the save should be tried again."""

    def on_directory_outdated(self, index: int) -> None:
        """The log lacks entries up to this index that this member had acknowledged: the replica must stop."""

    def change_members(self, proposed: Members, position: Position) -> bool:
        """A command at this position sets the members; return whether it has that effect.

        If it changes the voters, this core ends, and the listener continues with another one.
        """

    def wait_for_members(self) -> Deferred[None]:
        """As in the replica."""

    def learn_members(self, endpoint: str) -> Deferred[bool]:
        """As in the replica."""

    def on_failed(self, failure: Failure) -> None:
        """The replica has stopped after an error; nothing was answered since."""


class IThrottle(Protocol):
    """Limits the writes of clients (replica/log/catch_up and disk_pressure)."""

    def throttle_write(self, size: int) -> None:
        """Count a write of this size, or raise Overloaded if it must not be logged now."""


class IMessenger(Protocol):
    """Exchanges the messages of the core with peers (replica/log/peer_messages)."""

    def send(self, messages: Iterable[Any]) -> None:
        """Send each message to its receiver."""

    def repeat_heartbeats(self) -> None:
        """Send each peer the last heartbeat, or the last answer to one, again."""

    def decode(self, body: bytes) -> tuple[Any, ...]:
        """Return the messages in a request."""
