"""The rule by which Clerks and transaction coordinators find a moving shard (docs/internals/moving-shards.md).

A request goes to the shard's owner first. If the owner does not serve the shard, ``next_addresses`` returns where to go
instead. If the owner gives no usable response, the caller asks the shard's possible sources (``sources_to_ask``)
whether they still serve it, and uses one that does. The caller does not send the request straight to the source group,
because that group has usually finished the move and may have been shut down.
"""

from collections.abc import Iterable

from twisted_kv.state_machine.configuration import Configuration, newest_member
from twisted_kv.state_machine.outcomes import WrongGroup

Address = tuple[int, tuple[str, ...]]
"""A group's gid and endpoints. A gid that has left and joined again can have several addresses."""


def address_of(configuration: Configuration, gid: int) -> Address | None:
    """Return the address of the newest group with this gid, which may have left; None if there is none."""
    member = newest_member(configuration, gid)
    return (gid, member.endpoints) if member is not None and member.endpoints else None


def source_addresses(configuration: Configuration, shard: int) -> list[Address]:
    """Return the possible addresses of a shard's source, except the owner's.

    If the source's gid has joined again, the new entry may list other servers, or new addresses of the same ones.
    """
    source = configuration.sources[shard]
    if source is None:
        return []
    owner = address_of(configuration, configuration.shards[shard])
    found = [(source.gid, configuration.endpoints_of(source)), address_of(configuration, source.gid)]
    return [each for each in dict.fromkeys(found) if each is not None and each[1] and each != owner]


def sources_to_ask(configuration: Configuration, shards: Iterable[int]) -> dict[Address, list[int]]:
    """Return the addresses of the source groups that may still be serving these shards, each with its shards."""
    found: dict[Address, list[int]] = {}
    known: dict[tuple[int, int, int], list[Address]] = {}  # many shards move between the same two groups
    for shard in sorted(shards):
        if (source := configuration.sources[shard]) is None:
            continue
        if (move := (source.gid, source.joined, configuration.shards[shard])) not in known:
            known[move] = source_addresses(configuration, shard)
        for address in known[move]:
            found.setdefault(address, []).append(shard)
    return found


def next_addresses(
    configuration: Configuration, shard: int, asked: Address | None, answer: WrongGroup
) -> list[Address]:
    """Return the addresses to try after the group at ``asked`` responded that it does not serve a shard.

    An empty list means that the shard's owner should be tried. The gid that a response suggests is used only if the
    responding group has applied the configuration that assigned the shard to it. The search goes from the owner to the
    source, and at most one step further, so it cannot loop.
    """
    owner, holder, source = configuration.shards[shard], configuration.holders[shard], configuration.sources[shard]
    sources = source_addresses(configuration, shard)
    if asked == address_of(configuration, owner):
        # A group never names its own gid.
        if holder and source and (answer.num < holder.num or (answer.gid or owner) == source.gid):
            return sources
    elif source is None or asked not in sources or answer.num < source.num:
        return []
    hinted = None if answer.gid == owner else address_of(configuration, answer.gid)
    return [] if hinted is None or hinted == asked else [hinted]
