"""Tries every order of the events in which three servers found a group, on the classes that real servers run.

An event is a handshake or an answer that arrives, a save that ends, or a fault; a lost message is one that is late.
Timers are left out: each server always has a question on its way to each peer. A state is reached again by repeating
its events.
"""

from collections import deque
from random import Random
from types import SimpleNamespace
from typing import NamedTuple

from twisted.internet.defer import Deferred, ensureDeferred

from twisted_kv.consensus.types import Restored
from twisted_kv.interfaces import NotSent
from twisted_kv.replica.membership.admission import Admission
from twisted_kv.replica.membership.handshakes import Handshakes
from twisted_kv.replica.membership.member_record import MemberRecord
from twisted_kv.state_machine.members import read_membership
from twisted_kv.transport.peer_messages import HELLO

NODES = (1, 2, 3)
TWIN = 4
"""A second server with number 1, at an address that nobody lists."""


class Facts(dict):
    """The log file of a directory."""

    def identity(self):
        return self

    def bind(self, facts):
        self.update(facts)

    def begin_epoch(self, facts, hard_state, first, entries):
        self.update(facts)


class Question(NamedTuple):
    """A handshake on its way."""

    body: bytes
    done: Deferred
    answer: bytes | None = None


class Server:
    """One process on a directory. It is its own clock, disk and network."""

    def __init__(self, node, log, name):
        self.name, self.log, self.questions, self.saving, self.admission = name, log, {}, None, None
        log.setdefault("incarnation", name)
        log.update(kind="group", gid="7", node=str(node), consensus="raft")
        parts = SimpleNamespace(
            kind="group",
            gid=7,
            node=node,
            consensus="raft",
            joins=False,
            is_spare=False,
            log_fields={},
            ask_controllers=None,
        )
        parts.peers, parts.directory = {each: str(each) for each in NODES}, SimpleNamespace(log=log)
        parts.random, parts.clock, parts.log_disk, parts.network = Random(name), self, self, self
        self.record = MemberRecord(parts)
        self.handshakes = Handshakes(parts, self.record)
        if self.record.phase == "waiting":
            self.admission = Admission(parts, self.record, self.handshakes)
            ensureDeferred(self.admission.run(Restored(), 0))

    def seconds(self):
        return 0.0

    def callLater(self, delay, function, *arguments):
        function(*arguments)

    def run(self, work):
        self.saving = work, Deferred()
        return self.saving[1]

    def call(self, endpoint, verb, body, timeout):
        self.questions[int(endpoint)] = question = Question(body, Deferred())
        return question.done

    @property
    def is_asking(self):
        return self.admission is not None and not self.admission._has_ended

    def answer(self, body):
        if self.record.phase == "waiting":
            return HELLO.encode(self.admission.answer(HELLO.decode(body)))
        return HELLO.encode(self.handshakes.own(membership=self.record.membership))

    def repeat_useless_questions(self):
        """Only a founder uses an answer without a record, and a question that is asked anew has at least its effect."""
        for to, question in [*self.questions.items()] if self.is_asking and self.name[0] != "1" else ():
            is_old = question.answer is None and to not in self.admission._asked_since_founder
            if is_old or (question.answer is not None and HELLO.decode(question.answer).membership is None):
                self.questions.pop(to).done.errback(NotSent("lost"))

    def state(self):
        stored = self.log.get("voters"), self.saving and self.saving[0].args[0]["voters"]
        if not self.is_asking:
            return self.name, stored
        founder, counted = self.admission._founder, self.admission._asked_since_founder
        questions = sorted([(to, to in counted, each.answer) for to, each in self.questions.items()])
        return self.name, founder, tuple(sorted(self.admission._waiting.items())), tuple(questions)


class World:
    """The servers after some events.

    Attributes:
        served: the groups of which a majority had saved the record at some time.
        late: receiver → the handshake that a founder had sent before it lost its directory.
    """

    def __init__(self, faults, has_twin, events):
        self.servers = {node: Server(node, Facts(), f"{node}a") for node in NODES}
        if has_twin:
            self.servers[TWIN] = Server(1, Facts(), "1x")
        self.faults, self.served, self.late = faults, frozenset(), {}
        for event in events:
            self.execute(*event)

    def events(self):
        yield from [("late", 1, to) for to in self.late]
        for place, server in self.servers.items():
            if server.saving:
                yield "save", place, 0
            for to, question in server.questions.items() if server.is_asking else ():
                yield "arrive" if question.answer is None else "answer", place, to
            yield from [(fault, place, 0) for fault in self.faults]

    def execute(self, what, place, to):
        server = self.servers[place]
        if what == "arrive":
            question = server.questions[to]
            server.questions[to] = question._replace(answer=self.servers[to].answer(question.body))
        elif what == "late":
            self.servers[to].answer(self.late.pop(to))
        elif what == "answer":
            question = server.questions.pop(to)
            question.done.callback(question.answer)
        elif what == "save":
            (work, done), server.saving = server.saving, None
            done.callback(work())
            records = [read_membership(each.log) for each in self.servers.values()]
            voters = [tuple(record.members.incarnations.values()) for record in records if record is not None]
            self.served |= {group for group in voters if voters.count(group) > 1}
        else:
            if (what, place) == ("wipe", 1):
                self.late = {to: each.body for to, each in server.questions.items() if each.answer is None}
            log, name = (server.log, server.name) if what == "crash" else (Facts(), f"{place}b")
            self.servers[place], self.faults = Server(int(server.name[0]), log, name), ()
        for each in self.servers.values():
            each.repeat_useless_questions()

    def state(self):
        return (
            tuple([server.state() for server in self.servers.values()]),
            self.faults,
            self.served,
            tuple(sorted(self.late)),
        )

    @property
    def has_one_group(self):
        """Whether two of the three servers are voters of one group, and the third is not in another one."""
        voters = [group for node in NODES if (group := self.servers[node].log.get("voters"))]
        return len(voters) > 1 and len({*voters}) == 1


def explore(faults=(), has_twin=False):
    """Return the number of states, and the shortest events after which two groups have served, or one never will.

    Args:
        faults: "crash" and "wipe": one of them may happen, once, to any server.
    """
    start = World(faults, has_twin, ())
    paths, queue, before, good = {start.state(): ()}, deque([(start.state(), [*start.events()])]), {}, []
    while queue:
        state, events = queue.popleft()
        for event in events:
            world = World(faults, has_twin, (*paths[state], event))
            following = world.state()
            if event[0] not in faults:
                before.setdefault(following, []).append(state)
            if following not in paths:
                paths[following] = (*paths[state], event)
                if len(world.served) > 1:
                    return len(paths), paths[following]
                queue.append((following, [*world.events()]))
                good += [following] if world.has_one_group else []
    live = {*good}
    while good:
        earlier = [each for each in dict.fromkeys(before.get(good.pop(), ())) if each not in live]
        live.update(earlier)
        good += earlier
    return len(paths), next((events for state, events in paths.items() if state not in live), None)
