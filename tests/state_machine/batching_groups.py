"""Three groups that commit batches. A test logs the commands in place of their leaders.

At first, group 1 has shard 0 with ANN and all sessions, group 2 has shard 1 with BOB, and group 3 has shard 2 with EVE.
"""

from itertools import count

from tests.state_machine.scripted_groups import Group, History, settle
from twisted_kv.state_machine.batch_commands import (
    FINISHES,
    BatchedTransaction,
    BatchPart,
    CommitBatch,
    ExchangeBatch,
    Finish,
    ResolveBatch,
    make_batch_id,
)
from twisted_kv.state_machine.commands import AdvanceClock, Done, Operation, RaiseLevel
from twisted_kv.state_machine.feature_level import BATCH_LEVEL
from twisted_kv.state_machine.group.batch_votes import vote_in_order
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.leases import CHANGE_LEASE, LEASE_CHANGES, LeaseChange
from twisted_kv.state_machine.slices import finish
from twisted_kv.state_machine.transactions import (
    TRANSACT,
    TRANSACT_CROSS_SHARD,
    TRANSACTION_RESULTS,
    TRANSACTIONS,
    Step,
    Transaction,
)

SHARDS = 3
ANN, BOB, EVE = KEYS = [
    next(key for number in count() if shard_of(key := f"{{{number}}}", SHARDS) == shard) for shard in range(SHARDS)
]
"""One key of each shard. Each is a tag, so all keys that begin with it are in the same shard."""


def steps(*then, when=(), otherwise=()):
    return Transaction(tuple(when), then, tuple(otherwise))


def appends(text, *keys):
    return steps(*[Step("a", key, text) for key in keys])


def result_of(outcome):
    """Return whether a transaction's conditions held, and the results of its steps."""
    result = TRANSACTION_RESULTS.decode(outcome.value)
    return result.succeeded, result.results


class Store:
    """The groups. Each of the three keys has the value "v", and each shard has session 1."""

    def __init__(self, *gids):
        self.history, self.groups = History(SHARDS), {gid: Group(gid) for gid in (1, 2, 3)}
        for group in self.groups.values():
            group.apply(RaiseLevel(BATCH_LEVEL, "test"))
        self.assign(*gids or self.groups)
        self._numbers = count(1)
        for shard, key in enumerate(KEYS):
            assert self.owner(key).open(shard) == Done(1)
            self.write(Step("p", key, "v"))

    def assign(self, *gids):
        self.history.assign(*gids, members=(1, 2, 3))
        settle(self.groups, self.history)

    def owner(self, key):
        return self.groups[self.history.newest.shards[shard_of(key, SHARDS)]]

    def get(self, key):
        """Return a key's value, or the outcome if it cannot be read."""
        outcome = self.owner(key).get(key)
        return outcome.value if type(outcome) is Done else outcome

    def values(self):
        return [self.get(key) for key in KEYS]

    def write(self, *then):
        """Execute steps in one shard."""
        return self._execute(TRANSACT, then[0].key, TRANSACTIONS.encode(steps(*then)))

    def change_lease(self, key, action, lease=5, ttl_ms=100):
        return self._execute(CHANGE_LEASE, key, LEASE_CHANGES.encode(LeaseChange(action, lease, ttl_ms)))

    def _execute(self, verb, key, value):
        return self.owner(key).write(Operation(verb, key, value, 1, next(self._numbers), 1))[0]

    def pass_time(self, key, now):
        group = self.owner(key)
        group.apply(AdvanceClock(group.machine.clock, now))

    def operation(self, transaction, key=ANN, session=1):
        return Operation(TRANSACT_CROSS_SHARD, key, TRANSACTIONS.encode(transaction), session, next(self._numbers), 1)

    def batch(self, *transactions, caller=""):
        """Plan a batch of transactions or operations."""
        operations = [each if type(each) is Operation else self.operation(each) for each in transactions]
        return Batch(self, operations, next(self._numbers), caller)

    def restart(self):
        for group in self.groups.values():
            group.checkpoint()
            group.restart()

    @property
    def has_locks(self):
        return any(group.machine.cross_shard.has_locks for group in self.groups.values())


class Batch:
    """One batch. Its home shard is that of the first operation.

    Attributes:
        parts: the parts for each other group, by gid.
        answers: the GroupVotes that the CommitBatch will contain, by gid.
    """

    def __init__(self, store, operations, number, caller):
        self.store, self.operations, self.caller = store, operations, caller
        self.home, home = store.owner(operations[0].key), shard_of(operations[0].key, SHARDS)
        self.id = make_batch_id(home, self.home.machine.batches.fence_of(home), number)
        self.parts, self.answers, self.branches = {}, {}, {}
        for position, operation in enumerate(operations):
            whole = TRANSACTIONS.decode(operation.value)
            for gid, part in whole.split({each.key: store.owner(each.key).gid for each in whole.outer_parts}).items():
                if gid != self.home.gid:
                    self.parts.setdefault(gid, []).append(BatchPart(position, part, caller))

    def lock(self, gid, positions=None):
        """Log an ExchangeBatch with all of a group's parts, or with some."""
        parts = [part for part in self.parts[gid] if positions is None or part.position in positions]
        return self.store.groups[gid].apply(ExchangeBatch((), self.id, tuple(parts)))

    def vote(self, gid, locked=None, bytes_max=1 << 20):
        """Lock a group's parts unless ``locked`` is given, and return its votes by position."""
        batches = self.store.groups[gid].machine.batches
        self.answers[gid], self.too_large = finish(vote_in_order(batches, self.id, locked or self.lock(gid), bytes_max))
        return self.answers[gid].votes

    def vote_everywhere(self):
        for gid in self.parts:
            self.vote(gid)
        return self

    def commit(self, positions=None):
        """Log the CommitBatch, and return its outcomes."""
        candidates = [
            BatchedTransaction(position, operation, self.caller)
            for position, operation in enumerate(self.operations)
            if positions is None or position in positions
        ]
        groups = tuple(answer for answer in self.answers.values() if answer.tokens)
        outcomes, self.branches, _ = self.home.apply(CommitBatch(self.id, groups, tuple(candidates)))
        return outcomes

    @property
    def decision(self):
        return Finish(self.id, tuple(token for each in self.answers.values() for token in each.tokens), self.branches)

    def finish(self, decision=None):
        """Send a Finish to all groups, each of which applies it to the shards that it serves."""
        for group in self.store.groups.values():
            group.apply(ExchangeBatch((decision or self.decision,)))

    def resolve(self):
        [outcome] = self.store.owner(KEYS[self.id[0]]).apply(ResolveBatch(self.id))
        return FINISHES.decode(outcome.value)

    def run(self):
        """Take all steps, and return the outcomes."""
        outcomes = self.vote_everywhere().commit()
        self.finish()
        return outcomes
