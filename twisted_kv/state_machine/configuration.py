"""Configurations: which group owns which shard, which group owned it before, and to which shard a key belongs.

Controllers create configurations; groups and Clerks follow them. Beside the assignment itself, a configuration contains
for each shard the group that has the data and the one before, from which it must be copied. So a group needs no other
source of information, even if it was down for long or if all groups left in between.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from functools import cached_property
from types import MappingProxyType

import msgspec

from twisted_kv.constants import SHARDS_DEFAULT, VALUE_BYTES_DEFAULT

NO_GROUP = 0
"""The gid of a shard without an owner."""


def is_other_cluster(own: str, named: str) -> bool:
    """Return whether two ids are those of different clusters; "" stands for an id that is not known yet.

    >>> is_other_cluster("a", "b"), is_other_cluster("a", ""), is_other_cluster("", "b")
    (True, False, False)
    """
    return own != named and own != "" and named != ""


class GroupEntry(msgspec.Struct, frozen=True, array_like=True):
    """A group in a configuration.

    ``joined`` is the number of the configuration in which the group joined. A gid that leaves and joins again counts as
    another member, since it may be another group of servers.
    """

    gid: int
    joined: int
    endpoints: tuple[str, ...]


class ShardOwner(msgspec.Struct, frozen=True, array_like=True):
    """The member (gid, joined) that has the data of a shard, which it got by configuration ``num``."""

    gid: int
    joined: int
    num: int


class Configuration(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """A numbered assignment of shards to groups.

    Attributes:
        num: number of the configuration; consecutive, 0 is the one without groups.
        shards: gid of the owner of each shard; 0: no group.
        members: the groups, in ascending order of gid.
        holders: for each shard the group that has its data: the owner, or the last one if there is none; None if no
            group ever owned the shard.
        sources: for each shard the group that had the data before, from which the holder copies it; None: the shard
            starts empty.
        former: groups that left and still appear in ``holders`` or ``sources``.
        value_bytes_max: largest size of a value in this cluster, the same in all configurations.
    """

    num: int = 0
    shards: tuple[int, ...] = (NO_GROUP,) * SHARDS_DEFAULT
    members: tuple[GroupEntry, ...] = ()
    holders: tuple[ShardOwner | None, ...] = (None,) * SHARDS_DEFAULT
    sources: tuple[ShardOwner | None, ...] = (None,) * SHARDS_DEFAULT
    former: tuple[GroupEntry, ...] = ()
    value_bytes_max: int = VALUE_BYTES_DEFAULT

    @cached_property
    def groups(self) -> Mapping[int, tuple[str, ...]]:
        """A read-only mapping of gid to endpoints, in ascending order of gid."""
        return MappingProxyType({member.gid: member.endpoints for member in self.members})

    @cached_property
    def _members_by_gid(self) -> Mapping[int, GroupEntry]:
        return {member.gid: member for member in self.members}

    def member(self, gid: int) -> GroupEntry | None:
        """Return the group with this gid, None if there is none."""
        # Controllers look for each group after every change of their state.
        return self._members_by_gid.get(gid)

    def endpoints_of(self, holder: ShardOwner) -> tuple[str, ...]:
        """Return the last known endpoints of a holder; empty if it is in neither ``members`` nor ``former``."""
        for member in self.members + self.former:
            if (member.gid, member.joined) == (holder.gid, holder.joined):
                return member.endpoints
        return ()


def empty_configuration(shards: int = SHARDS_DEFAULT, value_bytes_max: int = VALUE_BYTES_DEFAULT) -> Configuration:
    """Return configuration 0, without groups."""
    nothing = (None,) * shards
    return Configuration(0, (NO_GROUP,) * shards, (), nothing, nothing, (), value_bytes_max)


def next_configuration(previous: Configuration, members: Sequence[GroupEntry], shards: Sequence[int]) -> Configuration:
    """Return the configuration after ``previous``, with these groups and owners.

    When a shard gets another owner, this becomes its holder, and the previous holder becomes its source. A shard that
    has no owner keeps its holder, so that its data can be found again.

    Args:
        members: in ascending order of gid; a new one has ``joined == previous.num + 1``.
        shards: gid of each shard, one of the members or NO_GROUP; as many as before.
    """
    num = previous.num + 1
    listed = {member.gid: member for member in members}
    assert len(shards) == len(previous.shards) and [*listed] == sorted(listed)
    holders, sources = [*previous.holders], [*previous.sources]
    for shard, gid in enumerate(shards):
        if gid == NO_GROUP:
            continue
        owner, holder = listed[gid], holders[shard]
        if holder is None or (holder.gid, holder.joined) != (owner.gid, owner.joined):
            sources[shard] = holder
            holders[shard] = ShardOwner(owner.gid, owner.joined, num)
    named = {(holder.gid, holder.joined) for holder in (*holders, *sources) if holder is not None}
    named -= {(member.gid, member.joined) for member in members}
    former = [member for member in previous.members + previous.former if (member.gid, member.joined) in named]
    return Configuration(
        num=num,
        shards=tuple(shards),
        members=tuple(members),
        holders=tuple(holders),
        sources=tuple(sources),
        former=tuple(sorted(former, key=lambda member: (member.gid, member.joined))),
        value_bytes_max=previous.value_bytes_max,
    )


def with_endpoints(previous: Configuration, moved: GroupEntry, endpoints: tuple[str, ...]) -> Configuration:
    """Return the configuration after ``previous``, in which one present or former member has new endpoints."""
    updated = msgspec.structs.replace(moved, endpoints=endpoints)
    return msgspec.structs.replace(
        previous,
        num=previous.num + 1,
        members=tuple(updated if member is moved else member for member in previous.members),
        former=tuple(updated if member is moved else member for member in previous.former),
    )


def has_whole_tag(prefix: str) -> bool:
    """Return whether all keys with this prefix have the same tag, so that they are in one shard.

    >>> has_whole_tag("{42}/"), has_whole_tag("{42"), has_whole_tag("user/")
    (True, False, False)
    """
    tag, closing, _ = prefix.partition("{")[2].partition("}")
    return bool(tag and closing)


def shard_of(key: str, shards: int) -> int:
    """Return the shard of a key: CRC-32 of the key in UTF-8, modulo the number of shards.

    If the key contains text between the first ``{`` and the next ``}``, only this tag is hashed, so keys with the same
    tag are in the same shard.

    >>> shard_of("{user:7}:name", 128) == shard_of("{user:7}:mail", 128)
    True
    >>> shard_of("{}a", 128) == shard_of("{}b", 128)
    False
    """
    opened = key.find("{")
    if opened >= 0:
        closed = key.find("}", opened + 1)
        if closed > opened + 1:
            key = key[opened + 1 : closed]
    return zlib.crc32(key.encode()) % shards


def shards_of(keys: Sequence[str], shards: int) -> list[int]:
    """Return the shard of each key, faster than one by one.

    >>> shards_of(["{user:7}:name", "a"], 128) == [shard_of("{user:7}:name", 128), shard_of("a", 128)]
    True
    """
    head = keys[0][: keys[0].find("}") + 1] if len(keys) > 1 else ""
    if head and has_whole_tag(head) and min(keys).startswith(head) and max(keys).startswith(head):
        return [shard_of(head, shards)] * len(keys)
    return [shard_of(key, shards) if "{" in key else zlib.crc32(key.encode()) % shards for key in keys]
