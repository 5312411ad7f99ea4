"""The list of all configurations, which controllers keep in memory.

Most configurations differ from the previous one in a few shards, so only the differences are stored.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, overload

from msgspec.structs import replace

from twisted_kv.state_machine.configuration import Configuration, ShardOwner

COMPLETE_EVERY: Final = 32
"""Every configuration whose number is a multiple of this is stored completely, which bounds the cost of a lookup."""


class _Difference(NamedTuple):
    """How a configuration is stored.

    Attributes:
        base: the number of the last configuration that is stored completely.
        rest: the configuration, without its shards unless it is the base.
        shards: the number, gid, holder and source of each shard that differs from the previous configuration.
    """

    base: int
    rest: Configuration
    shards: tuple[tuple[int, int, ShardOwner | None, ShardOwner | None], ...] = ()


class ConfigurationHistory(Sequence[Configuration]):
    """The configurations by number, starting with configuration 0."""

    def __init__(self, first: Configuration) -> None:
        self._newest = first
        self._differences = [_Difference(0, first)]

    def append(self, configuration: Configuration) -> None:
        """Add the next configuration."""
        previous, self._newest = self._newest, configuration
        if len(self) % COMPLETE_EVERY == 0 or len({*_lengths(previous), *_lengths(configuration)}) > 1:
            self._differences.append(_Difference(len(self), configuration))
            return
        before = zip(previous.shards, previous.holders, previous.sources, strict=True)
        after = zip(configuration.shards, configuration.holders, configuration.sources, strict=True)
        changed = [(shard, *new) for shard, (old, new) in enumerate(zip(before, after, strict=True)) if old != new]
        rest = replace(configuration, shards=(), holders=(), sources=())
        base, last, _ = self._differences[-1]
        if (rest.members, rest.former) == (last.members, last.former):
            rest = replace(rest, members=last.members, former=last.former)
        self._differences.append(_Difference(base, rest, tuple(changed)))

    def __len__(self) -> int:
        return len(self._differences)

    @overload
    def __getitem__(self, index: int) -> Configuration: ...

    @overload
    def __getitem__(self, index: slice) -> list[Configuration]: ...

    def __getitem__(self, index: int | slice) -> Configuration | list[Configuration]:
        if index == -1:
            return self._newest
        nums = range(len(self))
        return [*map(self._rebuild, nums[index])] if isinstance(index, slice) else self._rebuild(nums[index])

    def _rebuild(self, num: int) -> Configuration:
        if num == len(self) - 1:
            return self._newest
        base, rest, _ = self._differences[num]
        complete = self._differences[base].rest
        shards, holders, sources = [*complete.shards], [*complete.holders], [*complete.sources]
        for difference in self._differences[base + 1 : num + 1]:
            for shard, gid, holder, source in difference.shards:
                shards[shard], holders[shard], sources[shard] = gid, holder, source
        return replace(rest, shards=tuple(shards), holders=tuple(holders), sources=tuple(sources))


def _lengths(configuration: Configuration) -> tuple[int, int, int]:
    return len(configuration.shards), len(configuration.holders), len(configuration.sources)
