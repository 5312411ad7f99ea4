"""Configurations: which group owns each shard, and which group owned it before.

Controllers create configurations, and groups and Clerks follow them. Besides the owner, a configuration names each
shard's *holder*, the group that stores its data, and its *source*, the group from which the holder copies the data. A
group can therefore find its shards' data from the configuration alone, even if it was down for a long time or if all
groups left in the meantime.
"""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, Final

import msgspec

from twisted_kv.common.constants import SHARDS_DEFAULT, VALUE_BYTES_DEFAULT
from twisted_kv.state_machine.key_shards import shard_of as shard_of

NO_GROUP: Final = 0
"""The gid of a shard without an owner."""
FORMER_KEPT: Final = 100
"""The number of recently departed groups that stay in ``Configuration.former`` even if no shard refers to them."""
SHARED_ADDRESS_ADVICE: Final = (
    "readdress that first; if the two have exchanged addresses, to an unused one for the moment"
)


def is_other_cluster(own: str, named: str) -> bool:
    """Return whether two IDs belong to different clusters; "" stands for an id that is not known yet.

    >>> is_other_cluster("a", "b"), is_other_cluster("a", ""), is_other_cluster("", "b")
    (True, False, False)
    """
    return own != named and own != "" and named != ""


class GroupEntry(msgspec.Struct, frozen=True, array_like=True):
    """A group in a configuration.

    ``joined`` is the number of the configuration in which the group joined. A gid that leaves and joins again gets a
    new entry, because it may now belong to different servers.
    """

    gid: int
    joined: int
    endpoints: tuple[str, ...]


class ShardOwner(msgspec.Struct, frozen=True, array_like=True):
    """The group that stores a shard's data.

    Attributes:
        gid: the group's ID.
        joined: the number of the configuration in which the group joined.
        num: the number of the configuration that assigned the shard to the group.
    """

    gid: int
    joined: int
    num: int


class Configuration(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """A numbered assignment of shards to groups.

    Attributes:
        num: the configuration number. Numbers are consecutive, and configuration 0 has no groups.
        shards: the gid of each shard's owner, or 0 if it has none.
        members: the groups, in ascending order of gid.
        holders: for each shard, the group that holds its data. This is the owner, or the last owner if there is none
            now. None if no group has ever owned the shard.
        sources: for each shard, the group that previously held its data and from which the holder copies it. None if
            the shard starts empty.
        former: the groups that have left, in order of departure. It includes those in ``holders`` or ``sources``, and
            the last FORMER_KEPT to leave. A shard can be reassigned twice before it is copied, so it must remain
            possible to find and readdress its old owner.
        value_bytes_max: the cluster's maximum value size, which is the same in all configurations.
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
        return frozendict({member.gid: member.endpoints for member in self.members})

    @cached_property
    def _members_by_gid(self) -> Mapping[int, GroupEntry]:
        return {member.gid: member for member in self.members}

    def member(self, gid: int) -> GroupEntry | None:
        """Return the group with this gid, None if there is none."""
        # Controllers look for each group after every change of their state.
        return self._members_by_gid.get(gid)

    @property
    def named_former(self) -> tuple[GroupEntry, ...]:
        """The groups that left, and still appear in ``holders`` or ``sources``."""
        named = {(owner.gid, owner.joined) for owner in (*self.holders, *self.sources) if owner is not None}
        return tuple([left for left in self.former if (left.gid, left.joined) in named])

    def has_owners_of(self, other: Configuration) -> bool:
        """Return whether each shard has the same owner and source in both; endpoints may differ."""
        return (self.shards, self.holders, self.sources) == (other.shards, other.holders, other.sources)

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


def newest_member(configuration: Configuration, gid: int) -> GroupEntry | None:
    """Return the entry of the group that most recently had this gid, even if it has left, or None if there is none."""
    known = configuration.members + configuration.former[::-1]
    return next((member for member in known if member.gid == gid), None)


def plain_configuration(configuration: Configuration) -> dict[str, Any]:
    """Return a configuration as plain values: num, shards (a list of gids), groups (gid → list of endpoints)."""
    return {
        "num": configuration.num,
        "shards": list(configuration.shards),
        "groups": {gid: list(endpoints) for gid, endpoints in configuration.groups.items()},
    }


def next_configuration(previous: Configuration, members: Sequence[GroupEntry], shards: Sequence[int]) -> Configuration:
    """Return the configuration after ``previous``, with these groups and owners.

    A shard's new owner becomes its holder, and the previous holder becomes its source. A shard that has no owner keeps
    its holder, so that its data can be found again.

    Args:
        members: the groups, in ascending order of gid. A new one has ``joined == previous.num + 1``.
        shards: the gid of each shard's owner, or NO_GROUP.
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
    following = msgspec.structs.replace(previous, num=num, shards=tuple(shards), members=tuple(members))
    return with_holders(previous, following, holders, sources)


def with_holders(
    previous: Configuration,
    following: Configuration,
    holders: Sequence[ShardOwner | None],
    sources: Sequence[ShardOwner | None],
) -> Configuration:
    """Return ``following`` with these holders and sources, and with its list of former groups updated to match."""
    staying = {(member.gid, member.joined) for member in following.members}
    left = previous.former + tuple([each for each in previous.members if (each.gid, each.joined) not in staying])
    following = msgspec.structs.replace(following, holders=tuple(holders), sources=tuple(sources), former=left)
    kept = {*following.named_former, *left[-FORMER_KEPT:]}
    return msgspec.structs.replace(following, former=tuple([member for member in left if member in kept]))


def with_endpoints(previous: Configuration, moved: GroupEntry, endpoints: tuple[str, ...]) -> Configuration:
    """Return the configuration after ``previous``, in which one current or former member has new endpoints."""
    updated = msgspec.structs.replace(moved, endpoints=endpoints)
    return msgspec.structs.replace(
        previous,
        num=previous.num + 1,
        members=tuple(updated if member is moved else member for member in previous.members),
        former=tuple(updated if member is moved else member for member in previous.former),
    )
