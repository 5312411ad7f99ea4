"""Checks the invariants of consensus, storage and sharding at every step of every member.

The invariants are election safety, log matching, state machine safety and the durability of promises (Raft Figures 2
and 3; Paxos Made Simple §2), one group per shard, and equal state on all replicas. Wrappers of the production objects
call the methods here (nemesis/observed_member.py). The parts that depend on the consensus core are in core_kinds.py,
and client results are checked in linearizability.py.
"""

import zlib
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from functools import cache
from typing import Any, Final
from unittest.mock import patch

from twisted_kv.consensus.types import Entry, InvariantViolated, NodeID, Position, Ready, Restored, Role
from twisted_kv.simulation.checkers.checkers import (
    DURABLE,
    EQUAL_DIGESTS,
    EXACTLY_ONCE,
    FILES_CONSISTENT,
    LOG_MATCHING,
    NO_UNEXPECTED_STOP,
    NOT_FORGOTTEN,
    ONE_LEADER,
    ONE_OWNER,
    SAVED_BEFORE_APPLIED,
    SAVED_BEFORE_SENT,
    STATE_MACHINE_SAFETY,
    LogPosition,
    Violation,
)
from twisted_kv.simulation.checkers.configurations import ConfigurationChecker
from twisted_kv.simulation.checkers.core_kinds import CoreKind, DurableState, IInvariants
from twisted_kv.simulation.checkers.history import CallHistory, RecordedCall
from twisted_kv.simulation.checkers.migrations import LostWrites, MigrationChecker
from twisted_kv.simulation.checkers.permissions import PermissionChecker
from twisted_kv.simulation.checkers.raft_kind import RAFT
from twisted_kv.simulation.checkers.storage import StorageChecker

DIGEST_INTERVAL: Final = 16
VIOLATIONS_MAX: Final = 20


class InvariantChecker:
    """Checks all replicas of a cluster, across restarts.

    Args:
        kind_of: name of a member → kind of its consensus core.

    Attributes:
        violations: the violations, at most ``VIOLATIONS_MAX``.
        on_elected: called when a new leader is seen.
        on_violation: called with each violation when it is found.
        now: returns virtual seconds.
        elections: time and group of every election, except the first one of an epoch, which begins without a leader.
        boots: when each member last restored its log after starting, by name.
        configurations: checks the configurations of the controllers.
        storage: checks the content of directories.
        migrations: checks what groups do with configurations, shards and client requests.
        permissions: checks permissions.
        wiped: members that lost their directory and may now be non-voting copies.
        excluded: members of a group that was recovered without all of their entries. The entries that they apply are
            not compared.
    """

    def __init__(self, kind_of: Callable[[str], CoreKind] = lambda name: RAFT) -> None:
        self.kind_of = cache(kind_of)
        self.violations: list[Violation] = []
        self.on_elected: Callable[[], None] = lambda: None
        self.on_violation: Callable[[Violation], None] = lambda violation: None
        self.now: Callable[[], float] = lambda: 0.0
        self.elections: list[tuple[float, int]] = []
        self.boots: dict[str, float] = {}
        self.wiped: set[str] = set()
        self.excluded: set[str] = set()
        self.configurations = ConfigurationChecker(self.add_violation, self._on_abandoned)
        self.storage = StorageChecker(self.add_violation, kind_of)
        self.migrations = MigrationChecker(
            self.add_violation, self.configurations.is_valid_view, self.configurations.has_joined
        )
        self.permissions = PermissionChecker(self.add_violation)
        self._invariants: dict[tuple[int, int], IInvariants] = {}
        self._leaders: dict[tuple[int, int], str] = {}
        self._epochs_with_leader: set[tuple[int, int]] = set()
        self._committed: dict[tuple[int, int], tuple[int, int]] = {}
        self._durable: dict[str, DurableState] = {}
        self._digests: dict[tuple[int, LogPosition], tuple[int, str]] = {}
        self._limited_shards: set[int] = set()
        self._served: dict[int, tuple[LogPosition, frozenset[int]]] = {}

    def report_stopped(self, line: str) -> None:
        """Report a member that ended unexpectedly."""
        self.add_violation(NO_UNEXPECTED_STOP, line)

    def add_violation(self, checker: str, text: str) -> None:
        """Report a violation."""
        if len(self.violations) < VIOLATIONS_MAX:
            violation = Violation(checker, text)
            self.violations.append(violation)
            self.on_violation(violation)

    def on_restored(self, name: str, restored: Restored) -> None:
        """Check that the state which a replica reads at startup has every term, vote and entry that it had saved."""
        known, found = self._durable.get(name, DurableState()), restored.hard_state
        term, vote = self.kind_of(name).vote_in(found)
        last = restored.entries[-1].index if restored.entries else restored.boundary.index
        voted = known.vote and (known.term, known.vote) != (term, vote)
        if term < known.term or (term == known.term and voted) or last < known.last:
            self.add_violation(NOT_FORGOTTEN, f"{name} had saved {known} and restarted with {found}, last entry {last}")
        saved = {entry.index for entry in restored.entries}
        self._durable[name] = DurableState(term, vote, last, term, saved, restored.boundary.index)
        self.boots[name] = self.now()

    def on_wiped(self, name: str) -> None:
        """Forget a replica whose directory was wiped on purpose."""
        self._durable.pop(name, None)
        self.storage.on_wiped(name)
        self.wiped.add(name)

    def on_directory_replaced(self, name: str) -> None:
        self._durable[name] = DurableState()
        self.storage.on_directory_replaced(name)

    def last_saved(self, name: str) -> int:
        """Return the index of the last entry that a replica has saved."""
        return self._durable.get(name, DurableState()).last

    def committed_entries(self, gid: int) -> Mapping[int, int]:
        """Return the checksum of each entry that any replica of this group has committed, by index."""
        return {index: checksum for (group, index), (_, checksum) in self._committed.items() if group == gid}

    def on_group_recovered(self, gid: int, name: str, restored: Restored, position: Position, saved: Ready) -> None:
        """Record that a group was recovered from one replica's directory.

        ``restored`` and ``position`` are what the recovery read from it, and ``saved`` is what it wrote to the log.

        The other replicas never rejoin the group. They may already have used the next terms, so the group's known
        leaders are forgotten.
        """
        self.storage.on_restored(name, restored, position)
        self.storage.on_saved(name, saved)
        self.on_saved(name, saved)
        self._leaders = {key: leader for key, leader in self._leaders.items() if key[0] != gid}

    def on_entries_lost(self, gid: int, first: int, start: int, lost: Iterable[str]) -> LostWrites:
        """Record that a group was recovered without the entries from ``first`` on, and continues at ``start``.

        Args:
            lost: the other members, which may have the lost entries.
        """
        self.excluded.update(lost)
        self._committed = {key: known for key, known in self._committed.items() if key[0] != gid or key[1] < first}
        self._digests = {key: known for key, known in self._digests.items() if key[0] != gid or key[1][0] < first}
        self._served[gid] = ((start, -1), frozenset())
        self.storage.forget_states(gid, first)
        return self.migrations.on_entries_lost(gid, first, start)

    def on_saved(self, name: str, ready: Ready) -> None:
        """Record a save that reached the disk, even if the member was told that it failed."""
        durable = self._durable[name]
        durable.term_before = durable.term
        if ready.hard_state is not None:
            term, vote = self.kind_of(name).vote_in(ready.hard_state)
            self._check_hard_state(name, durable, term, vote)
            durable.term, durable.vote = term, vote
        if ready.cut is not None:
            durable.last = min(durable.last, ready.cut - 1)
            durable.saved = {index for index in durable.saved if index < ready.cut}
        if ready.entries:
            durable.last = max(durable.last, ready.entries[-1].index)
            durable.saved.update(entry.index for entry in ready.entries)

    def _check_hard_state(self, name: str, durable: DurableState, term: int, vote: NodeID) -> None:
        """Check that terms never decrease, and that a vote never changes within its term (Raft §5.2)."""
        other_vote = durable.vote and vote != durable.vote
        if term < durable.term or (term == durable.term and other_vote):
            self.add_violation(
                NOT_FORGOTTEN, f"{name} had saved {durable}, and now saves term {term} and a vote for {vote}"
            )

    def on_snapshot_commit(self, name: str, term: int) -> None:
        """Check that a snapshot's term is saved in the log before the snapshot is committed."""
        if term > self._durable[name].term:
            self.add_violation(
                FILES_CONSISTENT, f"{name} commits a snapshot of term {term}, and has saved only {self._durable[name]}"
            )

    def on_log_reset(self, name: str, index: int) -> None:
        """Record that the log was reset after a snapshot was installed."""
        durable = self._durable.setdefault(name, DurableState())
        durable.boundary = max(durable.boundary, index)
        if self.kind_of(name).chained:
            durable.last, durable.saved = index, set()
        else:
            durable.last = max(durable.last, index)

    def on_message(self, name: str, message: Any) -> None:
        """Check that everything a message promises is on disk."""
        durable = self._durable[name]
        if not self.kind_of(name).is_durable(durable, message):
            self.add_violation(SAVED_BEFORE_SENT, f"{name} sends {message} and has saved only {durable}")

    def on_ready(self, gid: int, core: Any, ready: Ready, applied: int, name: str, epoch: int = 0) -> None:
        """Check a core's Ready. ``applied`` is the index of the last entry that was committed before it."""
        if name in self.excluded:
            return
        self.check_core(gid, core, name, epoch)
        if ready.soft_state is not None and ready.soft_state.role is Role.LEADER:
            self.on_leader(gid, ready.soft_state.term, name, epoch)
        for entry in ready.committed:
            if entry.index != applied + 1:
                self.add_violation(STATE_MACHINE_SAFETY, f"{name} commits {entry.index} after {applied}")
            applied = entry.index
            self.on_committed(gid, entry, name)

    def on_leader(self, gid: int, term: int, name: str, epoch: int = 0) -> None:
        """Check that a term has at most one leader (Raft §5.2)."""
        other = self._leaders.get((gid, term))
        if not other:
            self._leaders[gid, term] = name
            if (gid, epoch) in self._epochs_with_leader:
                self.elections.append((self.now(), gid))
            self._epochs_with_leader.add((gid, epoch))
            self.on_elected()
        elif other != name:
            self.add_violation(ONE_LEADER, f"group {gid} has two leaders in term {term}: {other} and {name}")

    def check_core(self, gid: int, core: Any, name: str, epoch: int = 0) -> None:
        """Check all invariants of the consensus core.

        A group's history is kept for each epoch, across all replicas and restarts.
        """
        kind = self.kind_of(name)
        invariants = self._invariants.get((gid, epoch))
        if invariants is None:
            invariants = self._invariants[gid, epoch] = kind.make_invariants()
        try:
            invariants.observe((core,))
        except InvariantViolated as error:
            self.add_violation(kind.checkers[error.name], f"group {gid}: {error}")
        if not kind.chained:
            return
        boundary = core.log.boundary
        committed = self._committed.get((gid, boundary.index))
        if committed is not None and committed[0] != boundary.term:
            self.add_violation(
                LOG_MATCHING, f"group {gid}: a log begins after {boundary}, which was committed in term {committed[0]}"
            )

    def on_committed(self, gid: int, entry: Entry, name: str) -> None:
        """Check that all replicas commit the same entry at an index (Raft §5.4.3).

        In Paxos the commands must be equal; the ballots in which they were accepted may differ.
        """
        term = entry.term if self.kind_of(name).chained else 0
        seen = (term, zlib.crc32(b"\0".join(entry.commands)))
        known = self._committed.setdefault((gid, entry.index), seen)
        if known != seen:
            self.add_violation(
                STATE_MACHINE_SAFETY,
                f"group {gid} has two entries at {entry.index}: terms {known[0]} and {entry.term} ({name})",
            )

    def on_applied(self, gid: int, position: LogPosition, machine: Any, name: str, is_in_order: bool = True) -> None:
        """Check a state machine after a command: the entry is saved, replicas are equal, and shards have one owner.

        The state is compared only if ``is_in_order``, which means that exactly the earlier commands have been applied.
        """
        if name in self._durable and position[0] not in self._durable[name].saved:
            self.add_violation(
                SAVED_BEFORE_APPLIED, f"{name} applies {position[0]} and has saved only {self._durable[name]}"
            )
        if is_in_order and position[0] % DIGEST_INTERVAL == 0:
            digest = self.digest_of(machine)
            known, other = self._digests.setdefault((gid, position), (digest, name))
            if known != digest:
                self.add_violation(EQUAL_DIGESTS, f"{name} and {other} differ at {position}")
        latest, previous = self._served.get(gid, ((0, 0), frozenset()))
        if gid and position > latest:
            serving: frozenset[int] = machine.serving
            self._served[gid] = (position, serving)
            if serving != previous:
                self._one_group_per_shard(gid, serving)

    def digest_of(self, machine: Any) -> int:
        """Return a digest of the state that must be equal on all members, including the shards' change histories.

        Members shorten an oversized history at different times (state_machine/keys/history). Once any member has done
        so, all digests therefore leave out that shard's history.
        """
        histories = {copy.unchecked.keys.history: copy.shard for copy in getattr(machine, "copies", ())}
        if limited := {shard for history, shard in histories.items() if history.was_limited} - self._limited_shards:
            self._limited_shards |= limited
            self._digests.clear()
            self.storage.forget_digests()
        with ExitStack() as stack:
            for history in [history for history, shard in histories.items() if shard in self._limited_shards]:
                stack.enter_context(patch.object(history, "digest", int))
            return int(machine.digest())

    def on_overtaken(self, gid: int, position: LogPosition) -> None:
        """Record that a leader applied a later command before the long-running one at ``position``.

        The overtaken command is checked when it is eventually applied.
        """
        self.migrations.on_overtaken(gid, position)
        self.permissions.on_overtaken(gid, position)

    def _on_abandoned(self, gid: int) -> None:
        """Record that an abandoned group serves no shards.

        If it applies another entry, its shards are counted again.
        """
        if gid in self._served:
            self._served[gid] = (self._served[gid][0], frozenset())

    def _one_group_per_shard(self, gid: int, serving: frozenset[int]) -> None:
        for other, (_, other_shards) in self._served.items():
            if other != gid and serving & other_shards:
                self.add_violation(
                    ONE_OWNER, f"shards {sorted(serving & other_shards)} are served by groups {other} and {gid}"
                )


def check_exactly_once(history: CallHistory, final_values: Mapping[str, str | None]) -> list[Violation]:
    """Check the final values of keys to which clients only appended.

    Every acknowledged token must be stored once, every other one at most once, and the acknowledged tokens of a client
    in the order of its calls. The linearizability checker finds these violations too; this one gives clearer messages.
    """
    return [
        violation
        for key, calls in sorted(history.by_key().items())
        if key in final_values and all(call.verb in ("append", "get") for call in calls)
        for violation in _check_tokens(key, [call for call in calls if call.verb == "append"], final_values[key] or "")
    ]


def _check_tokens(key: str, appends: list[RecordedCall], value: str) -> list[Violation]:
    wrong = []
    positions: dict[str, int] = {}
    for call in appends:
        token = call.argument or ""
        count = value.count(token)
        if call.known and count == 0:
            wrong.append(Violation(DURABLE, f"{key}: {token} of {call.client} was acknowledged and is lost"))
        elif count > 1:
            wrong.append(Violation(EXACTLY_ONCE, f"{key}: {token} of {call.client} is stored {count} times"))
        elif call.known:
            position = value.index(token)
            if position < positions.get(call.client, -1):
                wrong.append(Violation(EXACTLY_ONCE, f"{key}: {token} of {call.client} comes before an earlier one"))
            positions[call.client] = position
    return wrong
