"""The reactions of single nodes to events, each computed once by the real core.

Nodes, messages, events and results are interned, and represented by their numbers (``ValueNumbers``).
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from twisted_kv.consensus.types import PeerUnreachable, TransferLeadership
from twisted_kv.simulation.cores.model_checker.core_adapters import CoreAdapter, CoreView
from twisted_kv.simulation.cores.model_checker.node import EventRunner, ImpossibleEvent, Node, OwnEvents
from twisted_kv.simulation.cores.model_checker.symmetry import ValueNumbers

EVENT_KINDS: Final[Mapping[str, str]] = {
    "elections": "election timeouts of nodes that are no leader",
    "campaigns": "elections that node 1 starts when an epoch begins, at most one in each",
    "proposals": "commands proposed at a leader",
    "reads": "reads sent to a leader",
    "heartbeats": "rounds of heartbeats that a leader sends by its clock",
    "crashes": "crashes, each with a restart",
    "stalls": "saves that take time, so that other events happen meanwhile",
    "interruptions": "crashes that can also happen during any save",
    "compactions": "checkpoints that truncate a log",
    "transfers": "requests to transfer leadership",
    "silences": "leaders that step down without answers",
    "unreachables": "reports that a peer cannot be reached",
    "additions": "changes of the voters: a learner begins to vote",
    "removals": "changes of the voters: one of them loses its vote",
    "departures": "voters of two that leave their epoch, to go on alone",
    "learners": "leaders that begin to send entries to the learners",
    "wipes": "voters that lose their disk, and then their vote",
    "recoveries": "recoveries from any of the disks; each state is checked as if one followed",
}
"""The events with a budget. Each occurrence costs 1."""


class Outcome(NamedTuple):
    """The result of an event. Each field is the number of an interned value."""

    node: int
    messages: tuple[int, ...]
    effect: int
    violation: int


BUDGET_POSITION: Final[Mapping[str, int]] = {kind: position for position, kind in enumerate(EVENT_KINDS)}
"""Maps each kind of event to its index in a budget tuple."""

_OWN_EVENTS: Final[OwnEvents] = (
    (None, ("saved",)),
    (None, ("rows",)),
    (None, ("rows", None)),
    ("elections", ("elapse", "timeout")),
    ("heartbeats", ("elapse", "heartbeat")),
    ("silences", ("elapse", "silence")),
    ("proposals", ("propose",)),
    ("reads", ("read",)),
    ("crashes", ("crash", False)),
    ("crashes", ("crash", True)),
    ("interruptions", ("crash", False)),
    ("interruptions", ("crash", True)),
    ("compactions", ("compact",)),
)
"""The events that need no message, each with the budget that it is charged to. Some arguments are added later."""

_REPEATED = frozenset({"heartbeats", "elections", "campaigns"})
"""These events are free if they change no state, because their messages are already in the sent set."""


class NodeReactions:
    """Computes and caches the reactions of nodes to events.

    Args:
        core: kind of the consensus core.
        node_ids: the IDs of all nodes.
        event_runner: computes the reactions; by default all nodes vote.
    """

    def __init__(self, core: CoreAdapter, node_ids: frozenset[int], event_runner: EventRunner | None = None) -> None:
        self._adapter = core
        self._node_ids = node_ids
        self._event_runner = event_runner or EventRunner(core, node_ids)
        self._nodes, self._messages, self._events = ValueNumbers(), ValueNumbers(), ValueNumbers()
        self._violations, self._effects, self._shapes = ValueNumbers(), ValueNumbers(), ValueNumbers()
        self._no_violation, self._no_effect = self._violations[""], self._effects[0, ()]
        # Results computed before, by the numbers of their arguments.
        self._reactions: dict[tuple[int, int, bool], Outcome | None] = {}
        self._possible_own_events: dict[int, tuple[tuple[int | None, tuple[Any, ...]], ...]] = {}
        self._deliveries: dict[tuple[int, int, bool], tuple[tuple[tuple[Any, ...], bool, Outcome], ...]] = {}
        self._answers: dict[tuple[int, int], tuple[int, ...]] = {}
        self._answers_to_sets: dict[tuple[int, frozenset[int]], frozenset[int]] = {}
        self._timed: dict[int, tuple[int, ...]] = {}
        self._views: dict[int, CoreView] = {}
        self._shape_of: dict[int, int] = {}

    def _own_events(self, number: int) -> tuple[tuple[int | None, tuple[Any, ...]], ...]:
        """Return the events that are possible at this node without a message, each with the position of its budget."""
        found = self._possible_own_events.get(number)
        if found is None:
            node: Node = self._nodes.by_number[number]
            others = sorted(self._node_ids - {node.node})
            events = [
                *_OWN_EVENTS,
                *self._event_runner.own_events(),
                *[("transfers", ("step", TransferLeadership(other))) for other in others],
                *[("unreachables", ("step", PeerUnreachable(other))) for other in others],
            ]
            samples = {("propose",): ("propose", b"1"), ("read",): ("read", 1), ("rows",): ("rows", None)}
            found = self._possible_own_events[number] = tuple(
                [
                    (None if kind is None else BUDGET_POSITION[kind], event)
                    for kind, event in events
                    if (outcome := self._react(number, self._events[samples.get(event, event)], False)) is not None
                    and not (kind in _REPEATED and self._has_no_effect(number, outcome))
                ]
            )
        return found

    def _deliver(self, number: int, message: int, stalls: bool) -> tuple[tuple[tuple[Any, ...], bool, Outcome], ...]:
        """Return the distinct outcomes that delivering this message to this node can have."""
        key = number, message, stalls
        found = self._deliveries.get(key)
        if found is None:
            value, outcomes = self._messages.by_number[message], dict[Outcome, tuple[tuple[Any, ...], bool]]()
            for event in (("step", value), ("late", value)):
                for held in (False, True) if stalls else (False,):
                    outcome = self._react(number, self._events[event], held)
                    if outcome is not None and not self._has_no_effect(number, outcome):
                        outcomes.setdefault(outcome, (event, held))
            found = self._deliveries[key] = tuple([(*how, outcome) for outcome, how in outcomes.items()])
        return found

    def _react(self, number: int, event: int, held: bool) -> Outcome | None:
        """Return the result of an event, or None if it is impossible or has no effect."""
        key = number, event, held
        try:
            return self._reactions[key]
        except KeyError:
            pass
        try:
            reaction = self._event_runner.react(self._nodes.by_number[number], self._events.by_number[event], held)
        except ImpossibleEvent:
            outcome = None
        else:
            outcome = Outcome(
                self._nodes[reaction.node],
                tuple([self._messages[message] for message in reaction.messages]),
                self._effects[reaction.acknowledged, reaction.answered],
                self._violations[reaction.violation],
            )
            if outcome == (number, (), self._no_effect, self._no_violation):
                outcome = None
        self._reactions[key] = outcome
        return outcome

    def _timed_messages(self, number: int) -> tuple[int, ...]:
        """Return the messages that a node sends when time passes, such as heartbeats, without changing its state."""
        found = self._timed.get(number)
        if found is None:
            passing = ("heartbeat", "timeout", "late")
            outcomes = [self._react(number, self._events["elapse", what], False) for what in passing]
            without_effect = [outcome for outcome in outcomes if outcome and self._has_no_effect(number, outcome)]
            found = self._timed[number] = tuple([it for outcome in without_effect for it in outcome.messages])
        return found

    def _answers_to_all(self, number: int, messages: frozenset[int]) -> frozenset[int]:
        """Return a node's responses to any of these messages that leave its state unchanged."""
        key = number, messages
        found = self._answers_to_sets.get(key)
        if found is None:
            answers = [answer for message in messages for answer in self._answers_of(number, message)]
            found = self._answers_to_sets[key] = frozenset(answers)
        return found

    def _answers_of(self, number: int, message: int) -> tuple[int, ...]:
        """Return a node's responses to a message, if handling it leaves the node's state unchanged."""
        key = number, message
        found = self._answers.get(key)
        if found is None:
            value, messages = self._messages.by_number[message], list[int]()
            for event in (("step", value), ("late", value)):
                outcome = self._react(number, self._events[event], False)
                if outcome is not None and self._has_no_effect(number, outcome):
                    messages += outcome.messages
            found = self._answers[key] = tuple(messages)
        return found

    def _has_no_effect(self, number: int, outcome: Outcome) -> bool:
        return outcome.node == number and outcome.effect == self._no_effect and outcome.violation == self._no_violation

    def _normalize(self, value: Any) -> Any:
        return self._event_runner.normalize(value) if isinstance(value, Node) else value

    def _view_of(self, number: int) -> CoreView:
        found = self._views.get(number)
        if found is None:
            found = self._views[number] = self._event_runner.view_of(self._nodes.by_number[number])
        return found

    def _shape(self, number: int) -> int:
        """Return a number that identifies a node's state, ignoring node IDs and command names."""
        found = self._shape_of.get(number)
        if found is None:
            node, view = self._nodes.by_number[number], self._view_of(number)
            terms = tuple([entry.term for entry in view.entries])
            vote = node.disk.hard_state.vote
            whose = 0 if not vote else 1 if vote == node.node else 2
            busy = node.saving is not None, node.fetch is not None, len(node.reads)
            shape = (
                view.is_leader,
                view.term,
                view.commit,
                view.boundary,
                terms,
                node.applied,
                node.disk.last,
                whose,
                busy,
            )
            found = self._shape_of[number] = self._shapes[shape]
        return found
