"""An exhaustive model of batched commit (docs/internals/two-phase-commit.md). Extend it before you change a rule.

    python -m tests.models.batch_commit_model sound [SCENARIO...]   all rules: no schedule may be bad
    python -m tests.models.batch_commit_model broken [RULE...]      each rule removed in turn: one must be bad

It extends two_phase_commit_model.py, which supplies stepwise commit, plain calls, moves, backups and all the checks. A
transaction of a batch begins and returns in the CommitBatch that decides it, so the serial order must be that of the
commits and positions.

An Exchange or a Finish that was sent can arrive late, often or never. Each delivery of an Exchange may lock another
subset of its parts, and the leader may vote on only some of those. A CommitBatch is applied at most once, at any later
time, by the group that began the batch, with any subset of the transactions.

Leaders are not modelled, which only adds schedules: ResolveBatch may be applied while its batch is running, batches
overlap, and a transaction may join a batch although it has a result. Progress may not depend on a leader's memory, so
every batch can be given up at every point. ``recover`` and ``abandon`` both replace a shard with one that lacks its
locks, decisions and fence; after that, only progress is checked.

Not modelled: intents and turns, which only delay parts; refused steps; and steps that change nothing.
"""

import sys
from collections import namedtuple
from itertools import combinations
from typing import NamedTuple

from tests.models.two_phase_commit_model import (
    ABORTED,
    BOTH,
    DONE,
    FREE,
    KEYS,
    ONE,
    OTHERWISE,
    SKEW,
    THEN,
    Model,
    Scenario,
    State,
    Transaction,
    main,
    put,
    record,
    write,
)

NO_TOKEN = -1  # revisions begin at 0 here


def batched(owners, transactions, *batches, is_stepwise=False, **options):
    return Scenario(owners, transactions, batches=batches, is_stepwise=is_stepwise, **options)


# After the put, T takes another branch than the group of b assumes, and U is decided by a alone.
GUESS = {"T": Transaction(0, (0,), (1,)), "U": Transaction(0, then=(0, 1))}
CHAIN = {"T": GUESS["T"], "U": Transaction(0, (0, 1), (1,)), "V": GUESS["U"]}
BRANCHES = {"T": Transaction(1, (0,), (1, 2), (2,)), "U": Transaction(1, (2,), (0,), (1,))}
TWO_HOMES = {"T": Transaction(0, then=(0, 2)), "U": Transaction(1, (2,), (1, 2), (1,))}
TWO_SHARDS = {"T": Transaction(0, (1,), (0, 2)), "U": Transaction(0, then=(0, 1))}
READERS = {"T": Transaction(1, (0,), (1,)), "U": Transaction(2, (0,), (2,))}

QUICK = {
    "one": batched((0, 1), ONE, "T", gets=2),
    "away_and_back": batched((0, 1), ONE, "T", moves=2),
    "abort": batched((0, 1), ONE, "T", tries=2, moves=1),
    "twice": batched((0, 1), ONE, "T", "T"),
    "guess": batched((0, 1), GUESS, "TU", plain=("put",)),
    "branches": batched((0, 1, 2), {"T": BRANCHES["T"]}, "T", plain=("put",)),
    "opposite": batched((0, 1), SKEW, "T", "U"),
    "stepwise": batched((0, 1), ONE, "T", is_stepwise=True),
    "recovery": batched((0, 1), ONE, "T", moves=1, loses=True),
    "backup": batched((0, 1), ONE, "T", backs_up=True),
}
SCENARIOS = QUICK | {
    "chain": batched((0, 1), CHAIN, "TUV", plain=("put",)),
    "guess_moves": batched((0, 1), GUESS, "TU", moves=2, gets=1, plain=("put",)),
    "guess_again": batched((0, 1), GUESS, "TU", "U", plain=("put",)),
    "three_groups": batched((0, 1, 2), BRANCHES, "TU", plain=("put",)),
    "two_homes": batched((0, 0, 1), TWO_HOMES, "TU", moves=2),
    "two_shards": batched((0, 1, 1), TWO_SHARDS, "TU", moves=1),
    "opposite_moves": batched((0, 1), BOTH, "T", "U", moves=1, gets=1),
    "readers": batched((0, 1, 2), READERS, "T", "U", gets=1, plain=("put", "expiry")),
    "retry": batched((0, 1), ONE, "T", "T", moves=2, tries=2, evicts=True),
    "stepwise_moves": batched((0, 1), ONE, "T", moves=2, is_stepwise=True),
    "stepwise_opposite": batched((0, 1), SKEW, "T", is_stepwise=True),
    "recovery_twice": batched((0, 1), ONE, "T", "T", moves=1, loses=True),
    "backup_moves": batched((0, 1), ONE, "T", moves=2, backs_up=True),
}

RULES = {  # name: (the scenario that needs the rule, the rule)
    "no-fence": ("one", "ResolveBatch raises the fence of a batch without a decision"),
    "fence-does-not-move": ("away_and_back", "the fence moves with its shard"),
    "decision-does-not-move": ("away_and_back", "a decision moves with its shard"),
    "commit-without-home": ("two_homes", "the votes are invalid if the home shard is not served here"),
    "no-token-check": ("one", "only the lock with the decision's token executes"),
    "decision-is-not-stored": ("one", "CommitBatch stores the decision"),
    "forgotten-early": ("one", "the decision stays until all its locks are finished"),
    "nobody-resolves": ("one", "the holder of an old lock sends ResolveBatch"),
    "repetition-votes": ("guess", "a repeated Exchange gives no vote for a shard that the batch has locked"),
    "assumptions-ignored": ("guess", "a vote is valid only if the parts in its `after` took their assumed branches"),
    "assumptions-not-transitive": ("chain", "and only if their votes were valid"),
    "no-speculation": ("guess", "a vote includes the writes of earlier parts"),
    "finish-in-any-order": ("guess", "Finish executes the parts in the order of their positions"),
    "then-without-all-votes": ("branches", "`then` needs the votes of groups that have only conditions"),
    "otherwise-without-its-votes": ("branches", "`otherwise` needs the votes of the groups that have its steps"),
    "no-session-check": ("twice", "CommitBatch skips a transaction that has a result"),
    "abort-is-only-answered": ("abort", "an abort is stored in the session"),
    "stepwise-row-ignored": ("stepwise", "CommitBatch skips a transaction that has begun stepwise commit"),
    "exchange-ignores-locks": ("guess_again", "a part is not locked while others have locked its keys"),
    "commit-ignores-locks": ("opposite", "a transaction waits for the locks in the coordinating group"),
    "backup-misses-a-commit": ("backup", "for a backup, a stored decision counts as a lock"),
}

BatchState = namedtuple("BatchState", (*State._fields, "batches", "fences"))


class Vote(NamedTuple):
    holds: bool
    values: tuple  # pairs of shard and assumed value
    after: frozenset

    @property
    def assumed_branch(self):
        return THEN if self.holds else OTHERWISE


class Batch(NamedTuple):
    """Everything about one batch: in its leader, in the network, and in its home shard."""

    ids: tuple  # the index is the position
    routes: tuple  # the group of each shard when the batch began
    fence: int
    answers: frozenset | None = FREE  # (group, tokens, votes by position); None after the CommitBatch
    finishes: frozenset = FREE  # messages: (shard, token, branches)
    decision: tuple | None = None  # stored in the home shard: (tokens, branches)
    acks: frozenset = FREE  # shards


def subsets(items):
    return [some for size in range(len(items) + 1) for some in combinations(items, size)]


def lock_id(name, number):
    """Return the ID in the lock of a batch. The lock has one entry for each part."""
    return name, -2 - number


def locked_parts(state, number, shard):
    """Return the token of each transaction in a batch's lock on a shard."""
    return {id_[0]: token for id_, token in state.locks[shard] if id_ == lock_id(id_[0], number)}


def update(state, number, **changes):
    return state._replace(batches=put(state.batches, number, state.batches[number]._replace(**changes)))


def send(state, number, shards, tokens=(), branches=()):
    """Send a Finish for these shards."""
    finishes = {(shard, dict(tokens).get(shard, NO_TOKEN), branches) for shard in shards}
    return update(state, number, finishes=state.batches[number].finishes | finishes)


class BatchModel(Model):
    scenarios, rules = SCENARIOS, RULES

    def start(self):
        return BatchState(*super().start(), batches=(), fences=(0,) * len(self.scenario.owners))

    def is_quiet(self, state):
        return super().is_quiet(state) and not any(batch.decision for batch in state.batches)

    def result(self, transaction, values):
        """Return the branch, and the old values of the keys that it writes."""
        branch = transaction.branch(values)
        return branch, *(values[shard] for shard in transaction.writes(branch))

    def home(self, batch):
        return self.transactions[batch.ids[0][0]].coordinator

    def offers(self, batch):
        """Return the parts that a batch sends to each other group, as the shards of each position."""
        offers = {}
        for position, (name, _) in enumerate(batch.ids):
            for shard in self.transactions[name].shards:
                if batch.routes[shard] != batch.routes[self.home(batch)]:
                    offers.setdefault(batch.routes[shard], {}).setdefault(position, []).append(shard)
        return offers

    def offered_shards(self, batch):
        return {shard for parts in self.offers(batch).values() for shards in parts.values() for shard in shards}

    def steps(self, state):
        yield from super().steps(state)
        for number in range(len(state.batches)):
            yield from self.endings(state, number)
            for step in (*self.exchanges(state, number), *self.commits(state, number)):
                yield *step, False
        for step in (*self.beginnings(state), *self.aborts(state)):
            yield *step, False

    # ── the coordinating group ─────────────────────────────────────────────────────────────────────

    def beginnings(self, state):
        for names in self.scenario.batches[len(state.batches) :][:1]:
            ids = tuple((name, state.sequence if name == "T" else 0) for name in names)
            batch = Batch(ids, state.owners, state.fences[self.transactions[names[0]].coordinator])
            if self.offers(batch):
                yield f"batch {len(state.batches)} begins with {ids}", state._replace(batches=(*state.batches, batch))

    def aborts(self, state):
        id_ = ("T", state.sequence)
        if self.scenario.tries > 1 and id_ not in dict(state.sessions) and id_ not in dict(state.rows):
            field = "acks" if self.bug("abort-is-only-answered") else "sessions"
            yield f"{id_} is aborted", state._replace(**{field: getattr(state, field) | {(id_, ABORTED)}})

    def commits(self, state, number):
        batch = state.batches[number]
        if batch.answers is None:
            return
        missing = self.offers(batch).keys() - {answer[0] for answer in batch.answers}
        for group in missing:
            after = update(state, number, answers=batch.answers | {(group, (), ())})
            shards = [shard for shard in self.offered_shards(batch) if batch.routes[shard] == group]
            yield f"batch {number} continues without group {group}", send(after, number, shards)
        for positions in () if missing else subsets(range(len(batch.ids))):
            after, branches = self.commit(state, number, positions)
            yield f"CommitBatch {number} of {positions}: {branches}", after

    def commit(self, state, number, positions):
        batch = state.batches[number]
        home, branches = self.home(batch), {}
        group = batch.routes[home]
        is_home = state.owners[home] == group
        is_valid = state.fences[home] == batch.fence if is_home else self.bug("commit-without-home")
        answers, confirmed = batch.answers if is_valid else (), set()
        voters = {shard: voter for voter, tokens, _ in answers for shard, _ in tokens}
        for position in positions:
            name, _ = id_ = batch.ids[position]
            transaction = self.transactions[name]
            if (
                state.owners[transaction.coordinator] != group
                or (id_ in dict(state.rows) and not self.bug("stepwise-row-ignored"))
                or (id_ in dict(state.sessions) and not self.bug("no-session-check"))
            ):
                continue
            given = {voter: vote for voter, _, votes in answers if (vote := dict(votes).get(position))}
            valid = {
                voter: vote
                for voter, vote in given.items()
                if confirmed >= {(voter, each) for each in vote.after} or self.bug("assumptions-ignored")
            }
            own = [shard for shard in transaction.shards if shard not in voters and state.owners[shard] == group]
            values = {shard: state.values[shard] for shard in own}
            values.update(pair for vote in valid.values() for pair in vote.values)
            if not (branch := self.choose(state, name, own, values)):
                continue
            for voter, vote in (given if self.bug("assumptions-not-transitive") else valid).items():
                if vote.assumed_branch == branch:
                    confirmed.add((voter, position))
            for shard in transaction.writes(branch):
                branches[position] = branch
                if shard in own:
                    state = write(state, shard, state.values[shard] + name)
            state = record(state, name, self.result(transaction, dict.fromkeys(transaction.shards, "") | values))
            state = state._replace(sessions=state.sessions | {(id_, DONE)})
        tokens = tuple(sorted(token for _, some, _ in batch.answers for token in some))
        decided = tuple(branches.items())
        state = send(update(state, number, answers=None), number, dict(tokens), tokens, decided)
        if is_valid and tokens and decided and not self.bug("decision-is-not-stored"):
            state = update(state, number, decision=(tokens, decided))
            state = state if self.bug("backup-misses-a-commit") else self.count(state, group)
        return state, branches

    def choose(self, state, name, own, values):
        """Return a transaction's branch, or None if it stays undecided. ``values`` lacks the shards without a vote."""
        transaction = self.transactions[name]
        if any(self.must_wait(state, (name, -1), shard) for shard in own) and not self.bug("commit-ignores-locks"):
            return None
        if any(values.get(shard) for shard in transaction.empty):
            branch, needed = OTHERWISE, () if self.bug("otherwise-without-its-votes") else transaction.otherwise
        else:
            branch, needed = THEN, transaction.then if self.bug("then-without-all-votes") else transaction.shards
        return branch if values.keys() >= {*needed} else None

    # ── the other groups ───────────────────────────────────────────────────────────────────────────

    def exchanges(self, state, number):
        batch = state.batches[number]
        for group, parts in self.offers(batch).items():
            is_awaited = batch.answers is not None and all(answer[0] != group for answer in batch.answers)
            for admitted in subsets(parts.items())[1:]:
                after, tokens, locked = self.lock_parts(state, number, group, admitted)
                text = f"Exchange {number} locks {[position for position, _ in locked]} in group {group}"
                yield text, after
                for voted in subsets(locked) if is_awaited else ():
                    votes = self.vote_in_order(state, batch, voted)
                    answer = (group, tuple(sorted(tokens.items())), tuple(votes.items()))
                    yield f"{text}, which votes on {[*votes]}", update(after, number, answers=batch.answers | {answer})

    def lock_parts(self, state, number, group, parts):
        """Return the next state, the tokens by shard, and the parts that were locked."""
        locks, tokens, locked = state.locks, {}, []
        for position, shards in parts:
            id_ = lock_id(state.batches[number].ids[position][0], number)
            for shard in shards:
                if state.owners[shard] != group:
                    break
                if earlier := locked_parts(state, number, shard):
                    tokens[shard] = NO_TOKEN
                    if self.bug("repetition-votes"):
                        [tokens[shard]] = {*earlier.values()}
                        locked.append((position, shards))
                    break
                if self.must_wait(state, id_, shard) and not self.bug("exchange-ignores-locks"):
                    break
            else:
                locked.append((position, shards))
                for shard in shards:
                    tokens[shard] = state.revisions[shard]
                    locks = put(locks, shard, locks[shard] | {(id_, tokens[shard])})
        after = state._replace(locks=locks)
        return after if locks == state.locks else self.count(after, group), tokens, locked

    def vote_in_order(self, state, batch, parts):
        values, last_writers, votes = [*state.values], {}, {}
        for position, shards in parts:
            name, _ = batch.ids[position]
            transaction = self.transactions[name]
            holds = not any(values[shard] for shard in shards if shard in transaction.empty)
            after = frozenset(last_writers[shard] for shard in shards if shard in last_writers)
            vote = votes[position] = Vote(holds, tuple((shard, values[shard]) for shard in shards), after)
            for shard in () if self.bug("no-speculation") else filter(transaction.may_write, shards):
                last_writers[shard] = position
                values[shard] += name if shard in transaction.writes(vote.assumed_branch) else ""
        return votes

    # ── releasing locks ────────────────────────────────────────────────────────────────────────────

    def endings(self, state, number):
        """Yield steps as ``steps`` does. Only a stored decision or a stored lock makes a leader send a Finish again."""
        batch = state.batches[number]
        tokens, branches = batch.decision or ((), ())
        for shard, token, sent in sorted(batch.finishes):
            after = self.finish_batch(state, number, shard, token, sent)
            is_decided = (shard, token) in tokens and sent == branches
            after = update(after, number, acks=batch.acks | {shard}) if is_decided else after
            yield f"Finish {number} at {KEYS[shard]} with token {token}: {dict(sent)}", after, is_decided
        if tokens and (batch.acks == dict(tokens).keys() or self.bug("forgotten-early")):
            yield f"batch {number} is forgotten", update(state, number, decision=None, acks=FREE), True
        locked = [shard for shard in range(len(state.owners)) if locked_parts(state, number, shard)]
        if locked and not self.bug("nobody-resolves"):
            after, home = send(state, number, self.offered_shards(batch), tokens, branches), self.home(batch)
            if not batch.decision and not self.bug("no-fence"):
                after = after._replace(fences=put(state.fences, home, max(state.fences[home], batch.fence + 1)))
            yield f"ResolveBatch {number}", after, False
            for shard in locked:
                finished = self.finish_batch(after, number, shard, dict(tokens).get(shard, NO_TOKEN), branches)
                yield f"ResolveBatch {number} and Finish at {KEYS[shard]}", finished, True

    def finish_batch(self, state, number, shard, token, branches):
        """Release a batch's lock, whatever its token is."""
        parts = locked_parts(state, number, shard)
        for position, branch in branches[:: -1 if self.bug("finish-in-any-order") else 1]:
            name, _ = state.batches[number].ids[position]
            is_executed = name in parts and (parts[name] == token or self.bug("no-token-check"))
            if is_executed and shard in self.transactions[name].writes(branch):
                state = write(state, shard, state.values[shard] + name)
        left = state.locks[shard] - {(lock_id(name, number), each) for name, each in parts.items()}
        return state._replace(locks=put(state.locks, shard, left))

    # ── faults ─────────────────────────────────────────────────────────────────────────────────────

    def move(self, state, shard):
        for text, after in super().move(state, shard):
            if self.bug("fence-does-not-move"):
                yield text, after._replace(fences=put(state.fences, shard, 0))
            else:
                yield text, self.without_decisions(after, shard) if self.bug("decision-does-not-move") else after

    def without_decisions(self, state, shard):
        for number, batch in enumerate(state.batches):
            if self.home(batch) == shard:
                state = update(state, number, decision=None, acks=FREE)
        return state

    def without_rows(self, state, shard):
        state = self.without_decisions(super().without_rows(state, shard), shard)
        return state._replace(fences=put(state.fences, shard, 0))

    def reduce(self, state):
        """Also merge states that differ only in fences, once no batch can commit any more."""
        state = super().reduce(state)
        if len(state.batches) < len(self.scenario.batches) or any(each.answers is not None for each in state.batches):
            return state
        batches = tuple(batch._replace(fence=-1) for batch in state.batches)
        return state._replace(batches=batches, fences=(0,) * len(state.fences))


if __name__ == "__main__":
    sys.exit(main(BatchModel, *sys.argv[1:]))
