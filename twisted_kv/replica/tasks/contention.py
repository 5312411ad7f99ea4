"""Redirects, queues or aborts a coordinator's transactions when they compete for the same keys.

These decisions affect only speed and fairness (docs/internals/two-phase-commit.md).

If a key in another group is much more contended than the coordinator's own keys, the transaction is *redirected*: the
coordinator aborts it and reports that key. The Clerk retries with that key's shard as the coordinator shard, and sends
later transactions there directly. This helps only if the transaction's hot keys are all in one group. Even increments
take exclusive locks, because each must return the key's exact new value.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from twisted_kv.common.scheduling.budget import CallBudget, can_be_served, poll_seconds
from twisted_kv.common.scheduling.deadlines import Deadlines
from twisted_kv.common.scheduling.tasks import ROUNDING_SECONDS
from twisted_kv.replica.contention_settings import CoordinatorSettings
from twisted_kv.replica.tasks.key_queues import KeyQueues
from twisted_kv.replica.tasks.step_sender import StepSender
from twisted_kv.replica.tasks.voting import Voting
from twisted_kv.state_machine.abort_reasons import KEY_IS_LOCKED, QUEUE_IS_FULL, REDIRECT
from twisted_kv.state_machine.commit_commands import OVERLOAD_MIN, TransactionId
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.footprints import Footprint, FootprintSet, blind_writes
from twisted_kv.state_machine.quoting import quote

CONTENDED_KEYS_MAX: Final = 1000


class Contention:
    """The keys that the open transactions of one leader write, and their queues.

    Args:
        votings: the open transactions.
        give_up: aborts a transaction that has no time left, with this text.
    """

    def __init__(
        self,
        gid: int,
        machine: GroupMachine,
        sender: StepSender,
        clock: IReactorTime,
        votings: Mapping[TransactionId, Voting],
        give_up: Callable[[Voting, str], None],
        settings: CoordinatorSettings,
    ) -> None:
        self._settings = settings
        self._gid = gid
        self._machine = machine
        self._sender = sender
        self._clock = clock
        self._votings = votings
        self._give_up = give_up
        self._written, self._blind = FootprintSet(), FootprintSet()
        self._deadlines: Deadlines[Voting] = Deadlines(clock, self._on_deadline)
        self._contended_until: dict[str, float] = {}
        self.queues = KeyQueues(clock.seconds, settings.active_max)

    def stop(self) -> None:
        """Stop watching deadlines."""
        self._deadlines.stop()

    def add(self, voting: Voting) -> None:
        """Count the keys of a transaction that has begun."""
        if voting.written:
            voting.blind = blind_writes(voting.transaction)
        self._blind.add(voting.blind)
        self._written.add(Footprint(voting.written))

    def remove(self, voting: Voting) -> None:
        """Undo ``add``."""
        self._blind.remove(voting.blind)
        self._written.remove(Footprint(voting.written))
        self._deadlines.drop(voting)

    def remember(self, key: str) -> None:
        """Note that a transaction has found a key locked."""
        until = self._contended_until
        until.pop(key, None)
        until[key] = self._clock.seconds() + self._settings.contended_seconds
        if len(until) > CONTENDED_KEYS_MAX:
            del until[next(iter(until))]

    def was_contended(self, voting: Voting) -> bool:
        """Return whether one of a transaction's keys was recently found locked."""
        until = self._contended_until
        while until and next(iter(until.values())) <= self._clock.seconds():
            del until[next(iter(until))]
        return not until.keys().isdisjoint(voting.shards.keys())

    async def gains_by_reserving(self, voting: Voting, shards: tuple[int, ...]) -> bool:
        """Return whether to reserve this group's part instead of locking it.

        Reserving saves a commit. But while later groups vote, a lock keeps the part's conditions true, and fairly
        orders the contenders for another group's key. That matters more, unless the part has a hot key.
        """
        wanted = self.queues.key_of(voting.id)
        is_serial = wanted is not None and wanted in self._blind and voting.shards[wanted] not in voting.votes
        is_last = all(shard in voting.votes or shard in shards for shard in voting.shards.values())
        if is_last or not (is_serial or voting.parts[shards].when):
            return True
        await deferLater(self._clock, 0)  # the transactions that began in the same entry count too
        # Most contenders with conditions on one key are bound to fail, and should not do so one at a time.
        contenders = self._blind if voting.hints.turn else self._written
        return self._own_heat(voting, contenders) >= self._settings.hot_factor * max(1, self._blind.count(wanted or ""))

    def resolve(self, voting: Voting, key: str, contenders: int) -> str | Deferred[None] | None:
        """Redirect a transaction to a key that others want too, or queue it for that key.

        Returns:
            the abort message, a Deferred to wait for, or None if it should request the lock now.
        """
        follows = voting.hints.follows_redirect
        if self._sender.gid_of(voting.shards[key]) == self._gid:
            return None
        heat = max(contenders, self._blind.count(key))
        if follows and voting.concludes and heat >= self._settings.hot_factor * self._own_heat(voting, self._written):
            return REDIRECT + key
        if key == self.queues.key_of(voting.id):
            return None
        self.queues.leave(voting.id)
        # The transactions in the queue may be waiting for its turn.
        if key not in voting.written or voting.hints.turn or not voting.queues_left:
            return None
        if follows is not None and self.queues.length(key) >= self._settings.queued_max:
            return QUEUE_IS_FULL + quote(key)
        voting.queues_left -= 1
        at_front = self.queues.join(voting.id, key)
        return None if at_front.called or voting.votes else at_front

    def release(self, voting: Voting) -> None:
        """Remove a transaction that has ended from its queue."""
        key = self.queues.key_of(voting.id)
        self.queues.leave(voting.id, was_served=key is not None and voting.shards[key] in voting.votes)

    def watch_deadline(self, voting: Voting) -> None:
        """Schedule the abort of a waiting transaction early enough for its client to receive the result."""
        if voting.deadline < inf:
            # After it has reached the front of its queue, it still shares the key with the other active transactions.
            key = self.queues.key_of(voting.id)
            seconds_each = 0.0 if key is None else self.queues.seconds_each(key) or 0.0
            budget = CallBudget(voting.deadline, voting.deadline - voting.began)
            self._deadlines.add(
                voting, budget.give_up_at(voting.extra_seconds + self._settings.active_max * seconds_each)
            )

    def _on_deadline(self, voting: Voting) -> None:
        now, key = self._clock.seconds(), voting.locked_key
        if now + ROUNDING_SECONDS < voting.deadline and not self._is_overloaded(voting):
            self._deadlines.add(voting, voting.deadline)
        elif self._has_time(voting, voting.deadline - now):
            self._deadlines.add(voting, now + poll_seconds(voting.deadline - now))
        else:
            cause = QUEUE_IS_FULL if voting.is_queued else KEY_IS_LOCKED
            self._give_up(voting, "" if key is None else cause + quote(key))

    def _is_overloaded(self, voting: Voting) -> bool:
        """Return whether a transaction waits with many others. One at the front of its queue no longer does."""
        if not voting.is_queued and self.queues.key_of(voting.id) is not None:
            return False
        return max([voting.contenders, *map(self._written.count, voting.shards)]) > OVERLOAD_MIN

    def _has_time(self, voting: Voting, seconds_left: float) -> bool:
        """Return whether a transaction can still finish and respond, at the recent rate of its queue.

        The estimate also counts later transactions that have much more time left. A burst contains none of these, so it
        can use its whole timeout. Under constant overload, the key goes to transactions that are far from their
        deadline.
        """
        if (key := self.queues.key_of(voting.id)) is None or (seconds_each := self.queues.seconds_each(key)) is None:
            return False
        members, much_later = self.queues.members(key), voting.deadline + seconds_left
        ahead = members.index(voting.id)
        younger = sum([self._votings[id_].deadline > much_later for id_ in members[ahead:]])
        return can_be_served(ahead + younger, seconds_each, seconds_left)

    def _own_heat(self, voting: Voting, writes: FootprintSet) -> int:
        """Return how many open transactions write this transaction's hottest key in this group, and at least 1."""
        own = [writes.count(key) for key, shard in voting.shards.items() if self._machine.serves(shard)]
        return max([1, *own])
