"""The order in which calls on one key leave the queue for locks."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred, ensureDeferred, succeed
from twisted.internet.task import Clock

from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.lock_queue import LockQueue, QueuedCall
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.turns import Turns
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.commit_commands import TakeTurn
from twisted_kv.state_machine.keys.footprints import Access, Footprint


class Key:
    """A key that is locked at first. A call with "lock" in its name takes a lock."""

    def __init__(self):
        self.is_locked, self.is_paused, self.running = True, False, {}
        cross_shard = SimpleNamespace(
            is_locked=lambda *_: self.is_locked, needs_lock=lambda *_: True, has_lock=lambda *_: False
        )
        self.clock = Clock()
        self.queue = LockQueue(
            cross_shard, LockAges(cross_shard), LongPolls(self.clock), lambda: True, lambda: self.is_paused
        )

    def send(self, *names):
        for name in names:
            call = QueuedCall(Access.exclusive(Footprint(("k",))), locks_for=(0, 1, 1) if "lock" in name else None)
            self.queue.run([call], 1, lambda name=name: self.running.setdefault(name, Deferred()))
        self.clock.advance(0)

    def unlock(self):
        self.is_locked = False
        self.queue.admit()

    def end(self, *names):
        for name in names:
            self.running.pop(name).callback(None)
        self.clock.advance(0)


def test_locks_and_other_calls_alternate():
    key = Key()
    key.send("lock 1", "put 1", "lock 2", "put 2")
    key.unlock()
    key.send("put 3")
    for group in (["put 1", "put 2"], ["lock 1"], ["put 3"], ["lock 2"]):
        assert [*key.running] == group
        key.end(*group)


def test_a_lock_that_waits_for_a_backup_delays_no_other_call():
    key = Key()
    key.send("lock", "put 1")
    key.unlock()
    key.is_paused = True
    key.send("put 2")
    assert [*key.running] == ["put 1", "put 2"]


def test_a_deposed_leader_empties_a_long_queue_without_recursion():
    key, ended = Key(), []
    for _ in range(600):
        call = QueuedCall(Access.exclusive(Footprint(("k",))))
        key.queue.run([call], 1, key.queue.admit).addCallback(ended.append)
    key.queue._is_leader = lambda: False
    key.queue.admit()
    assert len(ended) == 600


def test_many_turns_expire_together_behind_a_lock_without_recursion():
    key, ended, access = Key(), [], Access.exclusive(Footprint(("k",)))
    turns = Turns(key.queue, key.queue._ages, key.queue._long_polls, lambda: True)
    for number in range(1, 601):
        taking = turns.take(TakeTurn(number, 1.0), access, (), 1.0, 1.0, lambda: succeed(None))
        ensureDeferred(taking).addCallback(ended.append)
    key.clock.rightNow = 1  # a busy reactor handles requests before its overdue timers
    turns.end(1)
    key.clock.advance(0)
    assert len(ended) == 600 and Done not in map(type, ended) and not turns.reserved
