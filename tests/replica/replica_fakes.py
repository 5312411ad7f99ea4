"""Fakes around ``Replica``: consensus core, state machine, disk, log store and listener."""

from collections import deque

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock

from twisted_kv.consensus.types import CoreStatus, NotLeader, Ready, Role, SoftState, Ticket
from twisted_kv.state_machine.feature_level import FEATURE_LEVEL
from twisted_kv.state_machine.slices import returning

LEADING = Ready(soft_state=SoftState(Role.LEADER, 1, 1))


class ScriptedCore:
    """Returns the given Readys in order, and records all calls."""

    def __init__(self):
        self.readys = deque()
        self.stepped = []
        self.advanced = []
        self.ticks = 0
        self.leading = True
        self.proposed = []
        self.reads = []
        self.compacted = []
        self.lone_index = None

    def tick(self):
        self.ticks += 1

    def step(self, message):
        self.stepped.append(message)

    def propose(self, command):
        if not self.leading:
            raise NotLeader(3)
        self.proposed.append(command)
        return Ticket(1, 1 + len(self.advanced_entries()), len(self.proposed) - 1)

    def advanced_entries(self):
        return [entry for ready in self.advanced for entry in ready.committed]

    def read(self, token):
        if not self.leading:
            raise NotLeader(3)
        self.reads.append(token)

    def awaited_answer(self):
        return 0

    def lone_read_index(self):
        return self.lone_index

    def ready(self):
        return self.readys.popleft() if self.readys else None

    def advance(self, ready):
        self.advanced.append(ready)

    def apply_later(self):
        pass

    def finish_applying(self, index):
        pass

    def compact(self, index):
        self.compacted.append(index)

    def status(self):
        return CoreStatus(1, Role.LEADER, 1, 1, 0, 0, 0, 1, True)


class RecordingMachine:
    """Records the applied commands. The result of ``x`` is ``did x``; ``break`` raises an exception."""

    level = FEATURE_LEVEL

    def __init__(self):
        self.applied = []

    def apply(self, index, command):
        if command == b"break":
            raise RuntimeError("seeded")
        self.applied.append((index, command))
        return b"did " + command

    def free_memory(self):
        pass

    def query(self, query):
        return (query, len(self.applied))

    def apply_in_slices(self, index, command):
        return returning(self.apply(index, command))

    def query_in_slices(self, query):
        return returning(self.query(query))

    def tasks(self):
        return ()


class ManualDisk:
    """Runs one job for each call of ``finish``, in order."""

    def __init__(self):
        self.waiting = deque()

    def run(self, work):
        done = Deferred()
        self.waiting.append((work, done))
        return done

    def finish(self, error=None):
        work, done = self.waiting.popleft()
        if error is not None:
            done.errback(error)
            return
        try:
            result = work()
        except Exception:
            done.errback()
        else:
            done.callback(result)


class InlineDisk:
    def run(self, work):
        try:
            return succeed(work())
        except Exception:
            return fail()


class RecordingMessenger:
    def __init__(self, events):
        self.events = events

    def send(self, messages):
        self.events.extend(("sent", message) for message in messages)

    def decode(self, body):
        return (body,)


class RecordingLog:
    """A log store that adds each save to ``events``."""

    def __init__(self, events):
        self.events = events

    def save(self, ready):
        self.events.append(("saved", tuple(entry.index for entry in ready.entries)))


class RecordingListener:
    def __init__(self, events):
        self.events = events
        self.failure = None

    def on_applied(self, entries):
        self.events.append(("applied", tuple(entry.index for entry in entries)))

    def on_released(self):
        self.events.append(("released", None))

    def on_soft_state(self, soft_state):
        self.events.append(("soft state", soft_state.role))

    def on_fetch_requested(self, source):
        self.events.append(("fetch", source.peer))

    def free_disk_space(self):
        self.events.append(("free disk space", None))
        return succeed(None)

    def between_jobs(self):
        return succeed(True)

    def wait_for_members(self):
        return succeed(None)

    def learn_members(self, endpoint):
        return succeed(True)

    def on_failed(self, failure):
        self.failure = failure


def turn(clock: Clock) -> None:
    """Run the calls that are due, also those that they schedule for now."""
    clock.advance(0)


def one_iteration(clock):
    """Run only the calls that are due already; ``Clock.advance`` also runs those that they schedule."""
    for call in [call for call in clock.getDelayedCalls() if call.getTime() <= clock.seconds()]:
        clock.calls.remove(call)
        call.called = 1
        call.func(*call.args, **call.kw)
