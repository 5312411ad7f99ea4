"""Two groups for two-phase commit. The coordinator shard is shard 0 in group 1, with ANN; BOB is in shard 1."""

from tests.state_machine.group_examples import K0 as ANN
from tests.state_machine.group_examples import K1 as BOB
from tests.state_machine.group_examples import serving_both
from tests.state_machine.scripted_groups import settle
from twisted_kv.state_machine.commands import AdvanceClock, ErrorOutcome, Operation
from twisted_kv.state_machine.commit_commands import ABORTED, CommitSteps, FinishPart, LockPart
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.transactions import TRANSACT_CROSS_SHARD, TRANSACTIONS, Step, Transaction

ID, OTHER_ID = (0, 1, 2), (0, 1, 3)
TO_BOB = Transaction((), (Step("a", BOB, "+"),))
TO_BOTH = Transaction((), (Step("a", ANN, "+"), Step("a", BOB, "+")))
ABORT = ErrorOutcome(ABORTED, "too slow")


def operation(transaction=TO_BOTH, sequence=2, key=ANN, session=1):
    return Operation(TRANSACT_CROSS_SHARD, key, TRANSACTIONS.encode(transaction), session, sequence, 1)


class Store:
    """Two groups, whose steps a test takes in place of their leaders. Both keys have the value "v"."""

    def __init__(self, settings=MACHINE_SETTINGS):
        self.history, self.groups = serving_both(settings=settings)
        self.assign(1, 2)

    def assign(self, *gids):
        self.history.assign(*gids)
        settle(self.groups, self.history)
        self.coordinator, self.other = (self.groups[gid] for gid in gids)

    def begin(self, *arguments):
        return self.coordinator.write(operation(*arguments))[0]

    def at_coordinator(self, step):
        return self.coordinator.apply(CommitSteps((step,)))[0]

    def at_other(self, step):
        return self.other.apply(CommitSteps((step,)))[0]

    def lock(self, part=TO_BOB, id_=ID):
        return self.at_other(LockPart(id_, TRANSACTIONS.encode(part), ""))

    def finish(self, branch="then"):
        return self.at_other(FinishPart(ID, self.tokens, branch))

    def pass_time(self, now):
        self.other.apply(AdvanceClock(self.other.machine.clock, now))

    @property
    def tokens(self):
        return tuple([(lock.shard, lock.token) for lock in self.other.machine.cross_shard.locks()])

    @property
    def row(self):
        return self.coordinator.machine.cross_shard.row_of(ID)
