"""A group's background tasks, run with a fake leader, a fake client and a fake state."""

from functools import partial
from unittest.mock import Mock

import msgspec
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock

from tests.replica.fake_parts import some_parts
from tests.replica.handler_fakes import WorksAtOnce
from twisted_kv.consensus.types import Role, SoftState
from twisted_kv.replica.handlers.backup_pauses import BackupPauses
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.stats import Stats
from twisted_kv.replica.tasks.group_tasks import GroupTasks
from twisted_kv.replica.tasks.reconciler import Reconciler
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Done
from twisted_kv.state_machine.configuration import Configuration, GroupEntry, ShardOwner
from twisted_kv.state_machine.controller_commands import ConfigurationAnswer
from twisted_kv.state_machine.group.group_state import AppliedConfiguration, Controllers
from twisted_kv.state_machine.leader_tasks import HandOver, Pull
from twisted_kv.state_machine.members import Members, Recoveries
from twisted_kv.state_machine.move_commands import Install, PullAnswer
from twisted_kv.state_machine.quota_index import QuotaIndex
from twisted_kv.state_machine.rows import Cursor
from twisted_kv.transport.protocol import CTL_CLAIM


class FakeLeader(WorksAtOnce):
    """A fake leader that records commands."""

    is_leader = True
    applied = 5
    members = Members(identity="me")
    soft_state = SoftState(Role.LEADER, 1, 1)

    def __init__(self):
        self.submitted = []
        self.all_applied = succeed(())

    def read(self, query):
        return self.all_applied

    def throttle_write(self, size):
        pass

    def submit(self, command, caller=None):
        self.submitted.append(command)
        return succeed(Done(True))


class FakeClient:
    """A fake client: answers by verb, and records requests."""

    def __init__(self, **answers):
        self.answers = answers
        self.requests = []

    def __call__(self, endpoints, verb, body, timeout):
        self.requests.append((tuple(endpoints), verb, body))
        answer = self.answers[verb]
        if callable(answer):
            answer = answer(tuple(endpoints), body)
        if isinstance(answer, Exception):
            return fail(answer)
        return answer if isinstance(answer, Deferred) else succeed(answer)


class FakeMachine:
    """The state of a group, as a test has set it."""

    def __init__(self, env):
        self._env = env
        self.needs_claim = False
        self.claimed_identity = ""
        self.recoveries = Recoveries()
        self.controllers = Controllers()
        self.applied = AppliedConfiguration()
        self.configuration = Configuration(8, members=(GroupEntry(7, 1, ("e",)),), holders=(ShardOwner(7, 1, 5),) * 128)
        self.queries = []
        self.level = 0
        self.shard_table = Mock(serving={0: None})
        self.cross_shard = None
        self.quotas = QuotaIndex()

    def may_be_lost(self, num):
        return self.recoveries.count > 0

    def has_shards_of(self, member):
        return False

    def find_blocking(self, following, mine):
        return [(task.shard, task.num) for task in self.tasks() if isinstance(task, Pull | HandOver)]

    def revision_of_copy(self, shard, num):
        return 0

    def highest_revision(self):
        return 0

    def older_copy(self, shard, num):
        return self.older

    def query(self, query):
        self.queries.append(query)
        return self.answer

    @property
    def cluster(self):
        return self._env.cluster

    def tasks(self):
        return self._env.tasks


class Env:
    def __init__(self, tasks, **answers):
        self.clock = Clock()
        self.client = FakeClient(**{CTL_CLAIM: Done("me"), **answers})
        self.tasks = list(tasks)
        self.cluster = ""
        self.refusals = []
        self.asked_at = {}
        self.counts = Stats()
        self.machine = FakeMachine(self)
        self.pauses = BackupPauses(LongPolls(self.clock))
        self.use(FakeLeader())

    def use(self, replica):
        """Run the tasks at this replica."""
        self.replica = replica
        ask_controllers, peers = partial(self.client, ["c"]), {1: "a", 2: "b", 3: "c"}
        parts = some_parts(clock=self.clock, stats=self.counts, ask_controllers=ask_controllers, node=2, peers=peers)
        others = (self.client, self.asked_at, None, self.refusals.append, self.pauses, Mock(oldest_lock=lambda: None))
        self.group = group = GroupTasks(parts, replica, self.machine, *others, Mock(figures=list))
        group._claim._is_confirmed = True
        group._reporter._next_report = float("inf")  # a FakeLeader has no committed entry to report
        self.reconciler = Reconciler(self.replica, lambda: self.tasks, group.work, self.clock)

    def restart(self):
        """Forget that the controllers have confirmed the claim."""
        self.group._claim._is_confirmed = False

    def logged(self):
        return [GROUP_COMMANDS.decode(command) for command in self.replica.submitted]


PULL = Pull(3, 5, ShardOwner(9, 1, 4), ("g",), 2, Cursor(("key", "k"), False, 0), False)


def configuration(num=1, gid=7):
    return Configuration(num=num, members=(GroupEntry(gid, num, ("e",)),))


LAST = PullAnswer("rows", (), Cursor(("key", "k"), True, 0), True, True, 10)
INSTALL = Install(3, 5, 2, (), LAST.cursor, True, True, 10)


def chunk_at(key, **facts):
    """Return an answer with rows up to a key, while the source serves the shard."""
    return msgspec.structs.replace(PullAnswer("ahead", (), Cursor(("key", key), False, 0)), **facts)


def old_owner_at(*endpoints):
    """Return a configuration in which the old owner has these endpoints."""
    return ConfigurationAnswer("C", Configuration(8, former=(GroupEntry(9, 1, endpoints),)), "nine")
