"""Counts the events of the topics that a leader serves, and how far their consumers are behind, for its metrics."""

from itertools import islice
from typing import Final, NamedTuple

from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_ranges import end_of_prefix
from twisted_kv.state_machine.keys.topics import TOPIC_KEY, TOPICS, TopicHead, event_key, parse_head, position_in
from twisted_kv.state_machine.slices import STEP_WORK, Work
from twisted_kv.web.leader_counts import LeaderCounts, sorted_keys

TOPICS_MAX: Final = 200
CONSUMERS_MAX: Final = 20
"""The maximum numbers of topics reported per group, and of consumers per topic."""


class EventCounts(NamedTuple):
    """The numbers of a topic's published and kept events, and of the events that each consumer has not finished."""

    published: int
    kept: int
    behind: dict[str, int]


class TopicCounts(LeaderCounts[EventCounts]):
    """The event counts of the topics that one group member serves."""

    def read(self) -> dict[str, EventCounts]:
        """Return the counts by topic name, or nothing unless this member is the leader."""
        return self._latest()

    def _count(self, machine: GroupMachine) -> Work[None]:
        found: dict[str, EventCounts] = {}
        has_more = False
        for copy in sorted(machine.served_copies, key=lambda copy: copy.shard):
            keys, start = copy.contents.keys, TOPICS
            while keys.may_have_topics and len(found) <= TOPICS_MAX:
                order = yield from sorted_keys(keys)
                if (key := next(order.range(start, end_of_prefix(TOPICS)), None)) is None:
                    break
                start = key + "\0"
                if name := (parts := TOPIC_KEY.fullmatch(key)) and parts[1]:
                    head, own, start = (f"{TOPICS}{name}}}{end}" for end in ("/events/", "/consumers/", "0"))
                    last = (parse_head(keys.get(head)) or TopicHead()).last
                    consumers = [*islice(order.range(own, end_of_prefix(own)), CONSUMERS_MAX + 1)]
                    has_more |= len(consumers) > CONSUMERS_MAX
                    positions = {each[len(own) :]: position_in(keys.get(each) or "") for each in consumers}
                    behind = {who: last - at for who, at in [*positions.items()][:CONSUMERS_MAX] if at is not None}
                    found[name] = EventCounts(last, order.count(event_key(head, 1), event_key(head, last + 1)), behind)
                yield 3 * STEP_WORK
        self._found, self.has_more = dict([*found.items()][:TOPICS_MAX]), has_more or len(found) > TOPICS_MAX
