"""The model that ``twisted-kv explore`` searches: a few consensus cores, with a limited number of events.

The network keeps every message and may deliver it at any time, repeatedly or never. Loss, delay, reordering and
duplication are therefore unlimited and cost no budget. A delivery that has no effect is not a step. A node that is down
is the same as one that receives nothing, so a crash includes the restart. All other events have a limit, the *budget*.

Heartbeats, and answers that do not change their sender, are added to the sent messages immediately. This excludes no
schedule, because they may still arrive late or never. For the same reason, a state covers every state that differs only
in having fewer sent messages.

A state is a packed sequence of numbers, each of which identifies an interned value: each node, the history, the set of
sent messages, the remaining budget, and a violation. So equal states are equal bytes, and the effect of an event on a
node is computed by the real core only once.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from struct import Struct
from typing import Any, NamedTuple

from twisted_kv.consensus.types import Entry, Position
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreAdapter, CoreView, Disk
from twisted_kv.simulation.cores.model_checker.epochs import CHANGES, EpochRunner, Later
from twisted_kv.simulation.cores.model_checker.history import (
    ConsensusHistory,
    DurableEntries,
    durable_entries,
    find_lost_entry,
    find_node_violation,
    update_history,
)
from twisted_kv.simulation.cores.model_checker.node import Node
from twisted_kv.simulation.cores.model_checker.reactions import BUDGET_POSITION, EVENT_KINDS, NodeReactions, Outcome
from twisted_kv.simulation.cores.model_checker.recovery import RecoveryChecker
from twisted_kv.simulation.cores.model_checker.symmetry import Renaming, Renamings, ValueNumbers

_READS, _PROPOSALS, _STALLS = BUDGET_POSITION["reads"], BUDGET_POSITION["proposals"], BUDGET_POSITION["stalls"]
_INTERRUPTIONS = BUDGET_POSITION["interruptions"]


class ModelStep(NamedTuple):
    """One step of the model: an event at a node. ``held`` means that the save which it starts does not finish yet."""

    node: int
    event: tuple[Any, ...]
    held: bool


class ClusterModel(NodeReactions):
    """The model of nodes 1 … n. Implements ``engine.CoveringModel``; a state is a bytes object.

    Args:
        core: kind of the consensus core.
        budgets: the maximum number of each kind of event. The default is 0.
        nodes: number of nodes.
        disks: initial content of the disks; empty by default. None of it counts as committed.

    Raises:
        ValueError: a budget for an unknown event, a negative one, or budgets that cannot be combined.
    """

    def __init__(
        self, core: CoreAdapter, budgets: Mapping[str, int], nodes: int = 3, disks: Mapping[int, Disk] | None = None
    ) -> None:
        for kind, amount in budgets.items():
            if kind not in EVENT_KINDS:
                raise ValueError(f"there is no event {kind!r}; the events are {', '.join(EVENT_KINDS)}")
            if amount < 0:
                raise ValueError(f"{kind}: {amount} is negative")
        if budgets.get("interruptions") and budgets.get("stalls"):
            raise ValueError("interruptions: with stalls, use crashes")
        node_ids = frozenset(range(1, nodes + 1))
        self._epochs = EpochRunner(core, node_ids, budgets) if any(map(budgets.get, CHANGES)) else None
        super().__init__(core, node_ids, self._epochs)
        self._recoveries = RecoveryChecker(core, node_ids, budgets) if budgets.get("recoveries") else None
        self._budget = tuple(budgets.get(kind, 0) for kind in EVENT_KINDS)
        self._disks = disks or {}
        self._budget_total = sum(self._budget)
        self._node_count = nodes
        self._layout = Struct(f"={nodes + 4}I")
        self._message_sets, self._histories, self._remaining_budgets = ValueNumbers(), ValueNumbers(), ValueNumbers()
        self._renamings = Renamings(nodes, core.node_fields, self._normalize)
        # Results computed before, by the numbers of their arguments.
        self._budget_after: dict[tuple[int, int], int] = {}
        self._history_after: dict[tuple[int, int, int, int], tuple[int, int]] = {}
        self._inboxes: dict[int, tuple[frozenset[int], ...]] = {}
        self._sent_after: dict[tuple[tuple[int, ...], int, tuple[int, ...]], int] = {}
        self._without_effect: defaultdict[int, set[int]] = defaultdict(set)
        self._node_checks: dict[tuple[int, int], tuple[str, DurableEntries]] = {}
        self._contradictions: dict[tuple[int, int], str] = {}

    # ── the model ──────────────────────────────────────────────────────────────────────────────────

    def initial(self) -> bytes:
        """Return the state in which all nodes have just started and nothing was sent."""
        nodes = [
            self._nodes[self._event_runner.start(node, self._disks.get(node, Disk()))]
            for node in sorted(self._node_ids)
        ]
        sent, left = self._message_sets[frozenset()], self._remaining_budgets[self._budget]
        return self._layout.pack(*nodes, self._histories[ConsensusHistory()], sent, left, self._no_violation)

    def steps(self, state: bytes) -> Iterator[tuple[ModelStep, bytes]]:
        """Yield every event at every node, with the next state."""
        *nodes, past, sent, left, wrong = self._layout.unpack(state)
        if wrong != self._no_violation:
            return
        budget = self._remaining_budgets.by_number[left]
        ways = (False, True) if budget[_STALLS] or budget[_INTERRUPTIONS] else (False,)
        for place, number in enumerate(nodes) if budget[_INTERRUPTIONS] else ():
            if self._nodes.by_number[number].saving is not None:
                # A node sends nothing while it saves, so a crash later in this save has the same effect as a crash
                # right now.
                own = self._own_steps(nodes, place, past, sent, left, ways)
                yield from [(step, after) for step, after in own if step.event[0] in ("crash", "saved")]
                return
        inboxes = self._inboxes_of(sent)
        for place, number in enumerate(nodes):
            without_effect = self._without_effect[number]
            for message in inboxes[place] - without_effect:
                outcomes = self._deliver(number, message, True in ways)
                if not outcomes:
                    without_effect.add(message)
                for event, held, outcome in outcomes:
                    cost = self._spend(left, _STALLS) if held and budget[_STALLS] else left
                    yield (
                        ModelStep(place + 1, event, held),
                        self._state_after(nodes, place, past, sent, cost, outcome, 0),
                    )
            yield from self._own_steps(nodes, place, past, sent, left, ways)

    def _own_steps(
        self, nodes: list[int], place: int, past: int, sent: int, left: int, ways: tuple[bool, ...]
    ) -> Iterator[tuple[ModelStep, bytes]]:
        budget, number = self._remaining_budgets.by_number[left], nodes[place]
        for kind, event, begun in self._possible_events(nodes, number, budget):
            paid = left if kind is None else self._spend(left, kind)
            reached = None
            for held in ways:
                outcome = self._react(number, self._events[event], held)
                if outcome is not None and outcome != reached:
                    reached = outcome
                    cost = self._spend(paid, _STALLS) if held and budget[_STALLS] else paid
                    yield (
                        ModelStep(place + 1, event, held),
                        self._state_after(nodes, place, past, sent, cost, outcome, begun),
                    )

    def _possible_events(
        self, nodes: list[int], number: int, budget: tuple[int, ...]
    ) -> Iterator[tuple[int | None, tuple[Any, ...], int]]:
        """Yield a node's possible events other than messages, each with its index in the budget and any read token."""
        for kind, event in self._own_events(number):
            if kind is not None and not budget[kind]:
                continue
            if event[0] == "propose":
                yield kind, ("propose", b"%d" % (self._budget[_PROPOSALS] - budget[_PROPOSALS] + 1)), 0
            elif event[0] == "read":
                begun = self._budget[_READS] - budget[_READS] + 1
                yield kind, ("read", begun), begun
            elif event == ("rows",):
                yield kind, ("rows", self._snapshot_for(nodes, number)), 0
            else:
                yield kind, event, 0
        if self._epochs is not None:
            values = self._nodes.by_number
            for name, event in self._epochs.shared_events(values[number], [values[each] for each in nodes]):
                if name is None or budget[BUDGET_POSITION[name]]:
                    yield None if name is None else BUDGET_POSITION[name], event, 0

    def next_state(self, state: bytes, step: ModelStep) -> bytes | None:
        """Return the state after this step, or None if it is impossible. Slow, because it tries all steps."""
        return next((after for other, after in self.steps(state) if other == step), None)

    def canonical(self, state: bytes) -> bytes:
        """Return the smallest of the states that differ from this one only in the names of nodes and commands."""
        if not self._adapter.is_symmetric or self._epochs is not None:  # commands name the voters
            return state
        *nodes, past, sent, left, wrong = self._layout.unpack(state)
        if wrong != self._no_violation:
            # A violation's text contains node names, so keep only the part before the colon, which does not.
            wrong = self._violations[self._violations.by_number[wrong].partition(":")[0]]
        commands = self._budget[_PROPOSALS] - self._remaining_budgets.by_number[left][_PROPOSALS]
        renamings = self._renamings.candidates(tuple([self._shape(number) for number in nodes]), commands)
        return min([self._rename_state(renaming, nodes, past, sent, left, wrong) for renaming in renamings])

    def covering_key(self, state: bytes) -> tuple[bytes, frozenset[int]]:
        """Return the state without its sent messages, and the set of sent messages. A covering state may have more."""
        *nodes, past, sent, left, wrong = self._layout.unpack(state)
        messages: frozenset[int] = self._message_sets.by_number[sent]
        return self._layout.pack(*nodes, past, 0, left, wrong), messages

    def cost(self, state: bytes) -> int:
        """Return how much of the budget has been used."""
        return self._budget_total - int(sum(self._remaining_budgets.by_number[self._layout.unpack(state)[-2]]))

    def equivalent_states(self, state: bytes) -> Sequence[bytes]:
        """Return this state and all states that differ only in node names. Tests use it to check the symmetry."""
        *nodes, past, sent, left, wrong = self._layout.unpack(state)
        return [self._rename_state(renaming, nodes, past, sent, left, wrong) for renaming in self._renamings.all()]

    def _rename_state(self, renaming: Renaming, nodes: list[int], past: int, sent: int, left: int, wrong: int) -> bytes:
        if renaming.is_identity:
            return self._layout.pack(*nodes, past, sent, left, wrong)
        places = [0] * self._node_count
        for to, number in zip(renaming.places, nodes, strict=True):
            places[to] = renaming.number_of(self._nodes, number)
        renamed_sent = renaming.sent.get(sent)
        if renamed_sent is None:
            renamed_messages = frozenset(
                [renaming.number_of(self._messages, message) for message in self._message_sets.by_number[sent]]
            )
            renamed_sent = renaming.sent[sent] = self._message_sets[renamed_messages]
        return self._layout.pack(*places, renaming.number_of(self._histories, past), renamed_sent, left, wrong)

    def find_violation(self, state: bytes) -> str:
        """Return the violation in this state, or ""."""
        *nodes, past, _, _, wrong = self._layout.unpack(state)
        if wrong != self._no_violation:
            return str(self._violations.by_number[wrong])
        entries_kept = []
        for place, number in enumerate(nodes):
            text, entries = self._check_node(place, number, past)
            if text:
                return text
            entries_kept.append(entries)
            for other in range(place):
                if text := self._compare_logs(nodes[other], number):
                    return f"{text} (nodes {other + 1} and {place + 1})"
        find_lost = find_lost_entry if self._epochs is None else self._epochs.find_lost_entry
        history = self._histories.by_number[past]
        if (text := find_lost(history, entries_kept)) or self._recoveries is None:
            return text
        return self._recoveries.find_violation(history.committed, tuple([node.disk for node in self.nodes(state)]))

    def _check_node(self, place: int, number: int, past: int) -> tuple[str, DurableEntries]:
        """Return the violation of a single node, or "", and the committed entries on its disk."""
        found = self._node_checks.get((number, past))
        if found is None:
            history, node = self._histories.by_number[past], self._nodes.by_number[number]
            found = find_node_violation(history, place + 1, self._view_of(number)), durable_entries(history, node.disk)
            self._node_checks[number, past] = found
        return found

    def _compare_logs(self, one: int, other: int) -> str:
        found = self._contradictions.get((one, other))
        if found is None:
            found = self._adapter.find_contradiction(self._view_of(one), self._view_of(other))
            self._contradictions[one, other] = found
        return found

    def describe(self, state: bytes, step: ModelStep) -> str:
        """Return a description of the event and of the messages that it sends."""
        outcome = self._react(self._layout.unpack(state)[step.node - 1], self._events[step.event], step.held)
        assert outcome is not None
        save = "; the save takes time" if step.held else ""
        messages = [f"\n        → {message_text(self._messages.by_number[message])}" for message in outcome.messages]
        return f"{step.node} {event_text(step.event)}{save}" + "".join(messages)

    def views(self, state: bytes) -> tuple[CoreView, ...]:
        """Return the visible state of each node."""
        return tuple([self._view_of(number) for number in self._layout.unpack(state)[: self._node_count]])

    def nodes(self, state: bytes) -> tuple[Node, ...]:
        """Return the nodes as values."""
        return tuple([self._nodes.by_number[number] for number in self._layout.unpack(state)[: self._node_count]])

    def history(self, state: bytes) -> ConsensusHistory:
        """Return the history of this state."""
        past: ConsensusHistory = self._histories.by_number[self._layout.unpack(state)[self._node_count]]
        return past

    def sent(self, state: bytes) -> frozenset[Any]:
        """Return all messages that may still arrive."""
        messages = self._message_sets.by_number[self._layout.unpack(state)[self._node_count + 1]]
        return frozenset([self._messages.by_number[message] for message in messages])

    @property
    def counts(self) -> str:
        """A line that reports how many node states, messages and reactions have been computed so far."""
        text = f"{len(self._nodes):,} node states, {len(self._messages):,} messages, {len(self._reactions):,} reactions"
        return text if self._recoveries is None else f"{text}, {self._recoveries.count:,} recoveries"

    # ── computing the next state ───────────────────────────────────────────────────────────────────

    def _snapshot_for(self, nodes: Sequence[int], number: int) -> Position:
        """Return the position of the snapshot that the peer would send."""
        source = self._nodes.by_number[number].fetch
        boundary: Position = self._nodes.by_number[nodes[source.peer - 1]].disk.boundary
        return boundary

    def _inboxes_of(self, sent: int) -> tuple[frozenset[int], ...]:
        """Return the sent messages by receiver."""
        found = self._inboxes.get(sent)
        if found is None:
            messages = self._message_sets.by_number[sent]
            found = self._inboxes[sent] = tuple(
                [
                    frozenset([it for it in messages if abs(self._messages.by_number[it].to) == node])
                    for node in sorted(self._node_ids)
                ]
            )
        return found

    def _state_after(
        self, nodes: list[int], place: int, past: int, sent: int, left: int, outcome: Outcome, begun: int
    ) -> bytes:
        """Return the state after an outcome at one node. ``begun`` is the token of a read that started in this step."""
        after, messages, _, wrong = outcome
        if wrong == self._no_violation:
            past, wrong = self._update_history(past, place, outcome, begun)
        changed = nodes[:]
        changed[place] = after
        sent = self._add_sent(tuple(changed), sent, place, messages)
        return self._layout.pack(*changed, past, sent, left, wrong)

    def _add_sent(self, nodes: tuple[int, ...], sent: int, place: int, messages: tuple[int, ...]) -> int:
        """Return the set of sent messages with ``messages`` added, and any responses that change no node's state."""
        key = nodes, sent, messages
        found = self._sent_after.get(key)
        if found is None:
            known, changed = self._message_sets.by_number[sent], nodes[place]
            answers = self._answers_to_all(changed, self._inboxes_of(sent)[place])
            new = {*messages, *self._timed_messages(changed), *answers} - known
            waiting = list(new)
            while waiting:
                message = waiting.pop()
                to = abs(self._messages.by_number[message].to) - 1
                for answer in self._answers_of(nodes[to], message):
                    if answer not in known and answer not in new:
                        new.add(answer)
                        waiting.append(answer)
            kept = known | new
            if self._epochs is not None:
                kept = frozenset([message for message in kept if not self._is_obsolete(message, nodes)])
            found = self._sent_after[key] = self._message_sets[kept]
        return found

    def _is_obsolete(self, number: int, nodes: tuple[int, ...]) -> bool:
        assert self._epochs is not None
        message = self._messages.by_number[number]
        return self._epochs.is_obsolete(message, self._nodes.by_number[nodes[abs(message.to) - 1]])

    def _update_history(self, past: int, place: int, outcome: Outcome, begun: int) -> tuple[int, int]:
        """Return the history after an outcome, and the violation that it reveals."""
        key = past, outcome.node, outcome.effect, begun
        found = self._history_after.get(key)
        if found is None:
            was: ConsensusHistory = self._histories.by_number[past]
            if begun:
                was = was._replace(reads=(*was.reads, (begun, was.read_index_min)))
            acknowledged, answered = self._effects.by_number[outcome.effect]
            after, wrong = update_history(
                self._adapter, was, place + 1, self._view_of(outcome.node), acknowledged, answered
            )
            found = self._history_after[key] = self._histories[after], self._violations[wrong]
        return found

    def _spend(self, left: int, kind: int) -> int:
        key = left, kind
        after = self._budget_after.get(key)
        if after is None:
            budget = list(self._remaining_budgets.by_number[left])
            budget[kind] -= 1
            after = self._budget_after[key] = self._remaining_budgets[tuple(budget)]
        return after


def message_text(message: Any) -> str:
    """Return a message in one line: ``Kind sender→to (fields)``."""
    if isinstance(message, Later):
        return f"{message_text(message.message)} in epoch {message.epoch}"
    fields = [name for name in message.__struct_fields__ if name not in ("sender", "to")]
    text = ", ".join([f"{name} {_value_text(getattr(message, name))}" for name in fields])
    return f"{type(message).__name__} {message.sender}→{message.to} ({text})"


def _value_text(value: Any) -> str:
    if isinstance(value, tuple):
        return "[" + " ".join([_value_text(item) for item in value]) + "]"
    if isinstance(value, Entry):
        commands = [command.decode() if command.isdigit() else "change" for command in value.commands]
        return ":".join([f"{value.index}/{value.term}", *commands])
    return str(value)


def event_text(event: tuple[Any, ...]) -> str:
    """Return the description of an event, as a phrase that follows the node's ID."""
    kind, *rest = event
    if kind in ("step", "late"):
        after = "after a long wait " if kind == "late" else ""
        if hasattr(rest[0], "sender"):
            return f"{after}receives {message_text(rest[0])}"
        return f"gets event {rest[0]}"
    if kind == "elapse":
        return {
            "timeout": "times out",
            "heartbeat": "sends heartbeats",
            "silence": "gets no answers for an election timeout",
        }[str(rest[0])]
    if kind == "propose":
        return f"gets command {rest[0].decode()}"
    if kind == "read":
        return f"gets read {rest[0]}"
    if kind == "follow":
        index, term = rest[0].start
        return f"learns that epoch {rest[0].members.epoch} began at {index}/{term}"
    if kind == "add":
        return f"gets the command that lets {rest[0]} vote"
    if kind == "crash":
        return "saves, crashes before it sends, and restarts" if rest[0] else "crashes and restarts"
    if kind == "rows":
        return "gets no snapshot" if rest[0] is None else f"gets a snapshot at {rest[0].index}/{rest[0].term}"
    return {
        "saved": "finishes its save",
        "compact": "writes a checkpoint and truncates its log",
        "remove": "gets the command that takes the vote of a node",
        "copy": "begins to send entries to the learners",
        "campaign": "campaigns at the beginning of its epoch",
        "wipe": "loses its disk",
        "leave": "leaves its epoch",
        "go on": "is allowed to end its epoch alone",
    }[kind]
