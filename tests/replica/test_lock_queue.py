"""The order in which calls leave a leader's lock queue."""

from itertools import product
from random import Random
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import Clock

from twisted_kv.replica.contention_settings import QueueSettings
from twisted_kv.replica.handlers.conflicts import WAITS_FOR, CallKind, QueuedCall
from twisted_kv.replica.handlers.intents import Intents
from twisted_kv.replica.handlers.lock_ages import LockAges
from twisted_kv.replica.handlers.lock_queue import LockQueue
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.turn_index import QueuedTurn, TurnIndex
from twisted_kv.state_machine.keys.footprints import Access, Footprint

SETTINGS = QueueSettings()
TURN_KINDS = (CallKind.TURN, CallKind.HOT_TURN)


def make_call(kind, number=0, key="k", only_reads=False, seconds=1.0, age=0.0):
    """Return a call on one key. ``number`` identifies its transaction, or the attempt of a turn."""
    used = Footprint((key,))
    access = Access(used) if only_reads or kind is CallKind.READ else Access.exclusive(used)
    if kind not in TURN_KINDS:
        return QueuedCall(kind, access, locks_for=(0, 1, number) if kind is CallKind.LOCK else None, age=age)
    turn = QueuedTurn(kind, access, turn=number, age=age, seconds=seconds)
    turn.read.add(used)
    return turn


class Key:
    """A key that is locked at first. Each call is named by its kind and a number, such as "lock 1"."""

    def __init__(self, is_locked=True):
        self.is_locked, self.is_paused, self.running, self.calls = is_locked, False, {}, {}
        cross_shard = SimpleNamespace(
            is_locked=lambda *_: self.is_locked, needs_lock=lambda *_: True, has_lock=lambda *_: False
        )
        self.clock = Clock()
        self.queue = LockQueue(
            cross_shard,
            LockAges(cross_shard, SETTINGS),
            Intents(self.clock.seconds, 1.0),
            LongPolls(self.clock),
            lambda: True,
            lambda: self.is_paused,
            SETTINGS,
        )

    def send(self, *names, seconds_left=100.0, **options):
        for name in names:
            kind, number = name.split()
            call = self.calls[name] = make_call(CallKind[kind.upper()], int(number), **options)
            self.queue.run([call], 1, lambda name=name: self.running.setdefault(name, Deferred()), seconds_left)
        self.clock.advance(0)

    def unlock(self):
        self.is_locked = False
        self.queue.admit()

    def end(self, *names):
        for name in names:
            self.running.pop(name).callback(None)
            self.queue.end_turn(self.calls[name].turn)
        self.clock.advance(0)


def test_locks_and_other_calls_alternate():
    key = Key()
    key.send("lock 1", "write 1", "lock 2", "write 2")
    key.unlock()
    key.send("write 3")
    for group in (["write 1", "write 2"], ["lock 1"], ["write 3"], ["lock 2"]):
        assert [*key.running] == group
        key.end(*group)


def test_a_lock_that_waits_for_a_backup_delays_no_other_call():
    key = Key()
    key.send("lock 1", "write 1")
    key.unlock()
    key.is_paused = True
    key.send("write 2")
    assert [*key.running] == ["write 1", "write 2"]


def test_a_deposed_leader_empties_a_long_queue_without_recursion():
    key, ended = Key(), []
    for _ in range(600):
        call = make_call(CallKind.WRITE)
        key.queue.run([call], 1, key.queue.admit).addCallback(ended.append)
    key.queue._is_leader = lambda: False
    key.queue.admit()
    assert len(ended) == 600


def test_many_turns_expire_together_behind_a_lock_without_recursion():
    key, ended = Key(), []
    turns = [make_call(CallKind.TURN, number) for number in range(1, 601)]
    for turn in turns:
        key.queue.run([turn], 1, key.queue.admit).addCallback(ended.append)
    key.clock.advance(1)
    assert len(ended) == 600 and not any(turn.is_admitted for turn in turns) and not key.queue.turns


def test_the_conflict_table_is_complete():
    assert {*WAITS_FOR} == {*CallKind}


@pytest.mark.parametrize(("first", "second"), [*product(CallKind, CallKind)], ids=lambda kind: kind.name)
def test_a_call_waits_for_exactly_the_kinds_in_the_conflict_table(first, second):
    key, names = Key(is_locked=False), [f"{first.name} 1", f"{second.name} 2"]
    key.send(names[0])
    key.send(names[1])
    key.send(f"{second.name} 3", key="other")
    must_wait = first in WAITS_FOR[second] and not first is second is CallKind.READ
    assert (names[1] not in key.running) == must_wait and f"{second.name} 3" in key.running
    key.end(names[0])
    assert names[1] in key.running


def test_the_oldest_call_gets_the_next_turn_and_alternates_with_writes_and_locks():
    key = Key(is_locked=False)
    key.send("turn 1")
    key.send("turn 2", age=1.0)
    key.send("turn 3", age=5.0)
    key.send("lock 4", "write 5", age=0.4)
    for name in ("turn 1", "write 5", "lock 4", "turn 3", "turn 2"):
        assert [*key.running] == [name]
        key.end(name)
    assert not key.queue.turns and not key.clock.getDelayedCalls()


def test_a_lock_does_not_overtake_a_waiting_turn_with_its_age():
    key = Key()
    key.send("turn 1")
    key.clock.advance(0.1)
    key.send("lock 2", age=0.5)
    key.unlock()
    assert [*key.running] == ["turn 1"]


def test_readers_share_a_turn_until_a_write_waits():
    key = Key(is_locked=False)
    key.send("turn 1", "turn 2", only_reads=True)
    key.send("write 3")
    key.send("turn 4", only_reads=True)
    for group in (["turn 1", "turn 2"], ["write 3"], ["turn 4"]):
        assert [*key.running] == group
        key.end(*group)


@pytest.mark.parametrize(
    ("name", "seconds", "is_ended"), [("write 2", 0, True), ("turn 2", 1, True), ("turn 2", 3, False)]
)
def test_a_call_with_little_time_ends_a_long_turn_unless_it_is_as_slow(name, seconds, is_ended):
    key = Key(is_locked=False)
    key.send("turn 1", seconds=5.0)
    key.send(name, seconds=seconds, seconds_left=1.5)
    key.clock.advance(0.49)
    assert name not in key.running
    key.clock.advance(0.02)
    assert (name in key.running) == is_ended


def test_a_waiting_lock_shortens_a_turn_that_is_admitted_after_its_arrival():
    key = Key()
    key.send("turn 1", seconds=5.0)
    key.send("lock 2", seconds_left=0.9)
    key.unlock()
    key.clock.advance(0.29)
    assert [*key.running] == ["turn 1"]
    key.clock.advance(0.02)
    assert "lock 2" in key.running


def test_a_turn_on_another_key_shortens_no_turn():
    key = Key(is_locked=False)
    key.send("turn 1", seconds=5.0)
    key.send("write 2", seconds_left=1.5)
    key.clock.advance(0.4)
    key.send("turn 3", key="other")
    key.clock.advance(0.09)
    assert [*key.running] == ["turn 1", "turn 3"]


def test_a_pass_compares_a_call_only_with_the_turns_on_its_keys(monkeypatch):
    key, compared, delays = Key(is_locked=False), [], QueuedTurn.delays
    for number in range(1, 101):
        key.send(f"turn {number}", key=f"k{number}")
        key.send(f"write {number}", key=f"k{number}")
    monkeypatch.setattr(QueuedTurn, "delays", lambda turn, call: compared.append(turn) or delays(turn, call))
    key.queue.admit()
    assert len(key.running) == 100 and 100 <= len(compared) <= 300


def test_the_index_finds_the_same_turns_as_a_full_search():
    random = Random(1)

    def make_access():
        names = random.sample("abcdefgh", random.randint(1, 3))
        ranges = [("c", "f")] * (random.random() < 0.1)
        written = Footprint([name for name in names if random.random() < 0.3], ranges * (random.random() < 0.3))
        return Access(Footprint(names, ranges), written)

    index, turns = TurnIndex(), []
    for number in range(1, 1000):
        turns.append(QueuedTurn(CallKind.TURN, make_access(), turn=number, rank=(0.0, number), is_admitted=True))
        index.add(turns[-1])
        if len(turns) > 8:
            index.remove(turns.pop(random.randrange(len(turns))))
        call = QueuedCall(CallKind.WRITE, make_access())
        assert {*index.delaying(call)} == {turn for turn in index.all_heads() if turn.delays(call)}
    for turn in turns:
        index.remove(turn)
    assert not index._heads_at


def test_a_pass_does_not_examine_parked_turns(monkeypatch):
    key, examined = Key(is_locked=False), []
    key.send(*[f"turn {number}" for number in range(1, 501)])
    is_free = key.queue._is_free
    monkeypatch.setattr(key.queue, "_is_free", lambda call, locking: examined.append(call) or is_free(call, locking))
    key.end("turn 1")
    assert [*key.running] == ["turn 2"] and len(examined) <= 2


class Groups:
    """Two lock queues, with one key each and a clock that stands still, so that no timeout resolves a deadlock."""

    def __init__(self, random):
        self.random, self.clock, self.steps, self.holders = random, Clock(), [], {}
        self.queues = {key: self.make_queue(key) for key in "ab"}

    def make_queue(self, key):
        cross_shard = SimpleNamespace(
            is_locked=lambda *_: key in self.holders, needs_lock=lambda *_: True, has_lock=lambda *_: False
        )
        return LockQueue(
            cross_shard,
            LockAges(cross_shard, SETTINGS),
            Intents(self.clock.seconds, 1.0),
            LongPolls(self.clock),
            lambda: True,
            lambda: False,
            SETTINGS,
        )

    def pause(self):
        """Fire at a random later step."""
        self.steps.append(Deferred())
        return self.steps[-1]

    async def ask(self, kind, key, number, turn=0, execute=lambda: None):
        await self.pause()
        call = make_call(kind, number, key)
        call.turn = call.turn or turn
        await self.queues[key].run([call], 1, lambda: self.pause().addCallback(lambda _: execute()))
        assert call.is_admitted

    async def commit(self, number, keys, turn=0):
        if len(keys) == 1:
            await self.ask(CallKind.WRITE, keys, number, turn)
        else:
            for key in keys:
                await self.ask(CallKind.LOCK, key, number, turn, lambda key=key: self.lock(key, number))
                self.queues[key].end_turn(turn)
            for key in keys:
                await self.pause()
                del self.holders[key]
                self.queues[key].admit()
        for queue in self.queues.values():
            queue.end_turn(turn)

    def lock(self, key, number):
        assert self.holders.setdefault(key, number) == number

    async def function(self, number, keys):
        for key in keys:
            await self.ask(CallKind.TURN, key, number)
        for key in keys:
            await self.ask(CallKind.READ, key, number)
        await self.commit(number, keys, number)

    async def hot_function(self, number, keys):
        await self.ask(CallKind.HOT_TURN, "b", number)
        await self.ask(CallKind.READ, "b", number)
        await self.commit(number, "b" if keys == "a" else keys, number)


@pytest.mark.slow
@pytest.mark.parametrize("actors", [("commit", "function"), ("hot_function",), ("commit", "hot_function")])
def test_turns_and_locks_in_two_groups_do_not_deadlock(actors):
    for seed in range(150):
        groups, ended = Groups(random := Random(seed)), []
        for number in range(1, 6):
            actor = getattr(groups, random.choice(actors))(number, random.choice(["a", "b", "ab", "ab"]))
            ensureDeferred(actor).addBoth(ended.append)
        while groups.steps:
            groups.steps.pop(random.randrange(len(groups.steps))).callback(None)
            groups.clock.advance(0)
        assert ended == [None] * 5, f"seed {seed}"
