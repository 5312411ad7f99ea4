"""Memory quotas and their logged commands (replica/tasks/quota_watch). The quotas are part of the user table."""

from typing import Annotated, Final

import msgspec

from twisted_kv.common.constants import SHARDS_MAX

QUOTAS_MAX: Final = 256
MEMORY_MIN: Final = 1024
MEMORY_MAX: Final = 1 << 60


class Quota(msgspec.Struct, frozen=True, array_like=True):
    """A limit on the memory that a set of keys may use across the cluster.

    Attributes:
        name: the quota's name, which follows the rules for usernames.
        prefixes: the prefixes of its keys. A key counts against the quota with the longest matching prefix.
        memory: the limit in bytes. A key counts with its name, its value and 250 bytes of overhead.
        evict: whether the keys are a cache, from which the store deletes keys instead of rejecting writes.
    """

    name: str
    prefixes: tuple[str, ...]
    memory: int
    evict: bool = False


class SetQuota(msgspec.Struct, frozen=True, array_like=True, tag="Q"):
    """A change in the controllers that adds or replaces a quota."""

    quota: Quota


class RemoveQuota(msgspec.Struct, frozen=True, array_like=True, tag="Y"):
    """A change in the controllers that removes a quota, if there is one of this name."""

    name: str


class ShardUsage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The memory that each quota uses in one shard.

    Attributes:
        stamp: the shard's revision and the user table's version at the time. Revisions grow through moves and
            recoveries, so the report with the higher stamp is the newer one, whichever group made it.
        sizes: quota ID → bytes.
    """

    shard: Annotated[int, msgspec.Meta(ge=0, lt=SHARDS_MAX)]
    stamp: tuple[int, int]
    sizes: dict[int, int]


class Exhausted(msgspec.Struct, frozen=True, array_like=True):
    """The record that the quota ``id`` was used up while its limit was ``memory``.

    Attributes:
        has_reserve: whether its locks and queues may still grow (keys/growth).
        reserve_end: the size of its keys in this group at which the leader ends the reserve, or 0 if not yet set.
        shards_hash: identifies the shards to which ``reserve_end`` refers.
    """

    id: int
    memory: int
    has_reserve: bool = True
    reserve_end: int = 0
    shards_hash: int = 0


class SetQuotaUsage(msgspec.Struct, frozen=True, array_like=True, tag="q"):
    """Replace the set of exhausted quotas, and store usage reports for later leaders.

    ``gid`` is this group's, for error messages. Result: Done(True).
    """

    gid: int = 0
    exhausted: tuple[Exhausted, ...] = ()
    reports: tuple[ShardUsage, ...] = ()


class EvictKeys(msgspec.Struct, frozen=True, array_like=True, tag="y"):
    """Delete keys from caches (group/evictions). Result: Done(the keys that were deleted).

    ``keys`` maps each shard to keys with their revisions. A key that has been written again is kept.
    """

    keys: dict[int, dict[str, int]]
