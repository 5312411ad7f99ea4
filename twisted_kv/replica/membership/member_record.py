"""The membership record that each data directory stores, together with its node number and its random ID.

These are stored in the log file as *facts*, which are named values kept alongside the entries.

The state machine has no second copy of the record, because after a crash either copy could be the newer one. The record
must never be older than the data. A checkpoint therefore waits until the record is saved, and a snapshot is installed
only after its sender's record has been saved.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NoReturn

from twisted.internet.task import deferLater
from twisted.logger import Logger

from twisted_kv.consensus.types import NodeID, Position, Restored
from twisted_kv.errors import StartRefused
from twisted_kv.interfaces import SaveRefused
from twisted_kv.replica.log.log_writer import SAVE_RETRY_SECONDS
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.replica.membership.fencing import StopReason, refusal_of
from twisted_kv.state_machine.members import REMOVED_FACT, Members, Membership, read_membership
from twisted_kv.transport.peer_messages import Phase

_log: Final = Logger(__name__)
LEFT: Final = "left"
"""The fact that stores the last epoch that this server left in order to continue alone (replica/membership/pair)."""
CLUSTER: Final = "cluster"
"""Name of the fact with the id of the cluster: a restarted server needs it before it applies its log."""


class MemberRecord:
    """The membership record of one data directory.

    If the directory is new, the constructor first marks it as belonging to this node and group.

    Attributes:
        incarnation: random id of the directory.
        listed: the endpoint of each node, according to this server's options.
        membership: the record; None if the directory has none yet.
        members: the members in the record, with missing endpoints filled in from ``listed``.

    Raises:
        StartRefused: the directory cannot be used with these options, or the disk is full.
    """

    def __init__(self, parts: MemberParts) -> None:
        self._parts = parts
        facts = _bind(parts)
        self.incarnation = facts["incarnation"]
        self.listed = dict(parts.peers)
        self.membership: Membership | None = None
        self.members = Members()
        self._was_member = REMOVED_FACT in facts
        self._left = facts.get(LEFT)
        self._saved_cluster = facts.get(CLUSTER, "")
        if (stored := read_membership(facts)) is not None:
            voters = stored.members.incarnations
            # The record of a group that has never changed contains no endpoints.
            if self.listed and not parts.joins and not stored.members.num and self.listed.keys() != voters.keys():
                nodes = ", ".join(map(str, voters))
                raise StartRefused(
                    f"this directory belongs to a group of nodes {nodes}, but --peer lists other nodes; "
                    "correct --peer, or name another directory with --data"
                )
            self.use(stored)

    @property
    def phase(self) -> Phase:
        """Whether this directory is a member, is waiting to become one, or was removed."""
        return "member" if self.is_in(self.members) else "removed" if self._was_member else "waiting"

    @property
    def cluster(self) -> str:
        """The id of the cluster; "" until it is known."""
        return self._saved_cluster or self._parts.machine.status().cluster

    @property
    def has_left(self) -> bool:
        """Whether this directory has left the current epoch."""
        return self._left == str(self.members.epoch)

    @property
    def core_id(self) -> NodeID:
        """This member's ID in the consensus core: its node number if it is a voter, or the negated number otherwise."""
        node = self._parts.node
        return node if self.members.incarnations.get(node) == self.incarnation else -node

    @property
    def start(self) -> Position:
        """The entry that began the current epoch."""
        return Position() if self.membership is None else Position(*self.membership.start)

    def is_in(self, members: Members) -> bool:
        """Return whether this directory is one of these members."""
        return members.has_directory(self._parts.node, self.incarnation)

    def use(self, membership: Membership) -> None:
        """Replace the record in memory. The endpoints are updated in place, because all senders share that mapping."""
        self.membership, self.members = membership, membership.members.with_endpoints(self.listed)
        self._was_member |= self.is_in(self.members)
        self._parts.peers.clear()
        self._parts.peers.update({node: endpoint for node, endpoint in self.members.endpoints.items() if endpoint})

    async def save(self) -> None:
        """Save the record that is in memory."""
        assert self.membership is not None
        await self._save_when_there_is_room(partial(self._parts.directory.log.bind, self._facts(self.membership)))

    async def save_cluster(self, cluster: str) -> None:
        """Save the id of the cluster, unless the directory has it."""
        if not self._saved_cluster:
            self._saved_cluster = cluster
            await self._save_when_there_is_room(partial(self._parts.directory.log.bind, {CLUSTER: cluster}))

    async def begin_epoch(self, membership: Membership, restored: Restored) -> None:
        """Save the record of a later epoch before using it, because others rely on the epoch that a server reports.

        Args:
            restored: the new contents of the log. Entries beyond it were never committed in the previous epoch, and are
                deleted. It may also include changes from that epoch's last messages that are not saved yet.
        """
        membership = membership.entered_from(self.membership if self.phase == "member" else None)
        await self._save_with_log(self._facts(membership), restored)
        self.use(membership)

    async def leave_epoch(self, restored: Restored) -> None:
        """Record on disk that this member has left the current epoch, and save its log as ``restored``.

        The log does not change again until the next epoch begins.
        """
        epoch = str(self.members.epoch)
        await self._save_with_log({LEFT: epoch}, restored)
        self._left = epoch

    async def _save_with_log(self, facts: Mapping[str, str], restored: Restored) -> None:
        last = restored.entries[-1].index if restored.entries else restored.boundary.index
        first = restored.unsaved_from or last + 1
        unsaved = [entry for entry in restored.entries if entry.index >= first]
        save = self._parts.directory.log.begin_epoch
        await self._save_when_there_is_room(partial(save, facts, restored.hard_state, first, unsaved))

    async def mark(self, facts: Mapping[str, str]) -> None:
        """Try to save why this server stops. If that fails, the server detects the reason again at its next start."""
        with suppress(Exception):
            await self._parts.log_disk.run(partial(self._parts.directory.log.bind, facts))

    async def stop_for_good(self, stop_reason: StopReason) -> NoReturn:
        """Store the facts in ``stop_reason``, which prevent later starts, and raise StartRefused."""
        await self.mark(stop_reason.facts)
        raise StartRefused(stop_reason.message)

    def _facts(self, membership: Membership) -> Mapping[str, str]:
        return membership.facts | ({} if self.is_in(membership.members) else {REMOVED_FACT: "yes"})

    async def _save_when_there_is_room(self, save: Callable[[], None]) -> None:
        """Save to the log. On a full disk, use the reserved space, or wait for more."""
        directory, run = self._parts.directory, self._parts.log_disk.run
        refused = 0
        while True:
            try:
                await run(save)
                break
            except SaveRefused:
                refused += 1
            if refused == 1:
                await run(directory.release_ballast)
                continue
            if refused == 2:
                _log.error(
                    "The disk is full: this replica saves its members when there is room",
                    event="disk_full",
                    **self._parts.log_fields,
                )
            await deferLater(self._parts.clock, SAVE_RETRY_SECONDS)
        if refused:
            await run(directory.reserve_ballast)
        if refused > 1:
            _log.info("Saves finish again", event="saves_resumed", **self._parts.log_fields)


def _bind(parts: MemberParts) -> Mapping[str, str]:
    """Return a directory's stored facts, first marking the directory as this member's if it is new.

    Raise StartRefused if the directory cannot be used.
    """
    log = parts.directory.log
    facts = dict(log.identity())
    if refusal := refusal_of(facts):
        raise StartRefused(refusal)
    wanted = {"kind": parts.kind, "gid": str(parts.gid), "node": str(parts.node), "consensus": parts.consensus}
    if "incarnation" not in facts:
        wanted["incarnation"] = f"{parts.random.getrandbits(128):032x}"
        try:
            log.bind(wanted)
        except SaveRefused as error:
            raise StartRefused(f"{error}: make room on the disk, then start again") from error
        facts |= wanted
    for name, value in wanted.items():
        if facts[name] != value:
            raise StartRefused(
                f"the directory belongs to {name} {facts[name]}, not {value}; "
                "start the server as it was started before, or name another directory with --data"
            )
    return facts
