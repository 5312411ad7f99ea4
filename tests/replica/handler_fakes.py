"""Fake replica and state machine for tests of request handlers."""

from twisted.internet.defer import Deferred, fail, succeed

from twisted_kv.consensus.types import Role, SoftState
from twisted_kv.interfaces import NotSent
from twisted_kv.replica.log.pending import ReadAbandoned
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Operation, Write, WrongGroup
from twisted_kv.state_machine.configuration import Configuration, ShardOwner
from twisted_kv.state_machine.group.group_state import Controllers
from twisted_kv.state_machine.members import Members
from twisted_kv.state_machine.move_commands import PullAnswer
from twisted_kv.state_machine.slices import finish, returning
from twisted_kv.transport.protocol import ANSWERS


class WorksAtOnce:
    """The work queue of a fake replica that has ``query``: it never pauses."""

    is_replacing_state = False

    def query_in_slices(self, query):
        return returning(self.query(query))

    def run(self, work, conflicts=None):
        return fail(ReadAbandoned()) if self.is_replacing_state else succeed(finish(work))

    def between_jobs(self, amount=0):
        return succeed(not self.is_replacing_state)


class FakeReplica(WorksAtOnce):
    """Records commands, queries and calls to the leader; returns what the test has set."""

    def __init__(self):
        self.soft_state = SoftState(Role.LEADER, 1, 2)
        self.is_leader = True
        self.is_replacing_state = False
        self.level = 1
        self.members = Members()
        self.submitted = []
        self.answer = None
        self.error = None
        self.held = PullAnswer("wait")
        self.leader_calls = []
        self.leader_answer = NotSent("not connected")

    def call(self, endpoint, verb, body, timeout, *limit):
        self.leader_calls.append((endpoint, verb, body))
        return (
            fail(self.leader_answer)
            if isinstance(self.leader_answer, Exception)
            else succeed(ANSWERS.encode(self.leader_answer))
        )

    def submit(self, command, caller=None, hold=None, keys=0):
        if self.error is not None:
            raise self.error
        self.submitted.append(command)
        done = Deferred()
        done.callback(self.answer)
        return done if not isinstance(self.answer, Exception) else fail(self.answer)

    def read(self, query):
        return self.submit(query)

    def read_at_once(self, query):
        return None

    def query(self, query):
        return self.held


class Machine:
    """Serves all keys except those that begin with "elsewhere"; shard 9 is frozen."""

    configuration = Configuration(1, value_bytes_max=100)
    cluster = "ours"
    level = 1
    servers_num = 0
    held = frozenset()
    controllers = Controllers(2, ("c4", "c5"))

    def wrong_group_outcomes(self, command):
        if all(operation.key.startswith("elsewhere") for operation in command.operations):
            return tuple(WrongGroup(3, 9) for _ in command.operations)
        return None

    def sort_some(self, shards):
        return True

    def uses_held(self, value):
        return False

    def is_frozen(self, shard, num):
        return shard == 9

    def has_batch_rows(self, shard, num):
        return False

    def destination_of(self, shard, num):
        return ShardOwner(9, 1, 5)


def decoded(answer):
    return ANSWERS.decode(answer.result)


def put(key="k", value="v", **numbers):
    return Operation("p", key, value, numbers.get("session", 1), numbers.get("sequence", 1), 1)


WRITE = GROUP_COMMANDS.encode(Write((put(),)))
