"""A leader's view of the memory that each quota uses in the whole cluster (replica/tasks/quota_watch).

The *ledger* keeps the newest report on each shard, whichever group made it or passed it on. Reports can be merged in
any order and any number of times, so a shard is counted exactly once while it moves, and still while its group is down.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from random import Random
from typing import Final, NamedTuple

from twisted_kv.replica.settings import MEMBER_SETTINGS, MemberSettings
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.keys.quota_meters import ShardMeter, total_size
from twisted_kv.state_machine.quotas import ShardUsage
from twisted_kv.transport.protocol import QuotaFigures, UsageAnswer, UsageRequest

_LOCAL: Final = 0


class _Entry(NamedTuple):
    """A report, its position in the order of arrival, and the ID of the ledger from which it came."""

    report: ShardUsage
    position: int
    source: int


class QuotaLedger:
    """The newest known usage of each shard.

    Attributes:
        totals: quota ID → the bytes that it uses in all shards.
        evictions: the keys that this member has evicted, by the name of the quota.
    """

    def __init__(self, machine: GroupMachine, random: Random, settings: MemberSettings = MEMBER_SETTINGS) -> None:
        self._sizes_max = settings.usage_sizes_max
        self._machine = machine
        self._random = random
        self._id = 0
        self._position = 0
        self._entries: dict[int, _Entry] = {}
        self.totals: dict[int, int] = {}
        self.evictions: Counter[str] = Counter()

    @property
    def id(self) -> int:
        """A random number, by which other groups notice that the ledger's positions have started again."""
        self._id = self._id or 1 + self._random.getrandbits(62)
        return self._id

    def clear(self) -> None:
        """Forget all reports."""
        self._id, self._entries, self.totals = 0, {}, {}

    def meters(self) -> dict[int, ShardMeter]:
        """Return the meter of each served shard whose keys are all counted."""
        index, meters = self._machine.quotas, {}
        for copy in self._machine.served_copies:
            if (meter := copy.unchecked.keys.meter) is not None and meter.is_complete and meter.index is index:
                meters[copy.shard] = meter
        return meters

    def record_own(self) -> None:
        """Add a report on each served shard whose usage differs from the known one."""
        machine, reports = self._machine, []
        for shard, meter in self.meters().items():
            if meter.sizes != (self._entries[shard].report.sizes if shard in self._entries else {}):
                stamp = (machine.shard_table.serving[shard].unchecked.keys.revision, machine.users.version)
                reports.append(ShardUsage(shard, stamp, {**meter.sizes}))
        self.merge(reports)

    def merge(self, reports: Iterable[ShardUsage], source: int = _LOCAL) -> None:
        """Keep the reports that are newer than the known ones."""
        totals = self.totals
        for report in reports:
            if (known := self._entries.get(report.shard)) is not None:
                if known.report.stamp >= report.stamp:
                    continue
                del self._entries[report.shard]
                for id_, size in known.report.sizes.items():
                    totals[id_] -= size
            for id_, size in report.sizes.items():
                totals[id_] = totals.get(id_, 0) + size
            self._position += 1
            self._entries[report.shard] = _Entry(report, self._position, source)

    def news(self, position: int, receiver: int) -> tuple[tuple[ShardUsage, ...], int]:
        """Return a page of the reports after ``position`` that the ledger ``receiver`` lacks, and the next position."""
        unknown = [each for each in self._entries.values() if each.position > position]
        unknown = [each for each in unknown if each.source == _LOCAL or each.source != receiver]
        page = tuple(_first_page([each.report for each in unknown], self._sizes_max))
        return page, self._position if len(page) == len(unknown) else unknown[len(page) - 1].position

    def answer(self, request: UsageRequest) -> UsageAnswer:
        """Merge another group's reports, and return the ones that it lacks."""
        self.record_own()
        self.merge(request.reports, request.ledger)
        known_id, position = request.known
        reports, position = self.news(position if known_id == self.id else 0, request.ledger)
        return UsageAnswer(self.id, position, reports)

    def unsaved(self) -> tuple[tuple[ShardUsage, ...], bool]:
        """Return a page of the reports that are newer than the replicated ones, and whether there are more.

        The replicated reports are in the order in which they were saved, so every shard gets its turn.
        """
        saved = self._machine.group_state.usage_reports
        shards = [*[shard for shard in self._entries if shard not in saved], *saved]
        known = [self._entries[shard].report for shard in shards if shard in self._entries]
        newer = [each for each in known if each.shard not in saved or saved[each.shard].stamp < each.stamp]
        page = tuple(_first_page(newer, self._sizes_max))
        return page, len(page) < len(newer)

    def figures(self) -> tuple[QuotaFigures, ...]:
        """Describe each quota. Only a leader knows the usage in other groups."""
        state, meters = self._machine.group_state, self.meters().values()
        if not state.quotas.by_id:
            return ()
        self.merge(state.usage_reports.values())
        self.record_own()
        return tuple(
            QuotaFigures(
                *(quota.name, quota.memory, quota.evict, self.totals.get(id_, 0), total_size(meters, id_)),
                state.limits is not None and state.limits.is_exhausted(id_),
                *(state.rejections[quota.name], self.evictions[quota.name]),
            )
            for id_, quota in state.quotas.by_id.items()
        )


def _first_page(reports: Iterable[ShardUsage], left: int) -> Iterator[ShardUsage]:
    for report in reports:
        yield report
        left -= 1 + len(report.sizes)
        if left <= 0:
            return
