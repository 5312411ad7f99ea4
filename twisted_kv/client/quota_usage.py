"""Collects the usage of each quota from the groups' leaders."""

from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from typing import Final

import msgspec
from twisted.internet.defer import ensureDeferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.client.routing.leader_client import LeaderClient
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.errors import Overloaded, Unavailable
from twisted_kv.interfaces import INetwork, Random
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.quotas import Quota
from twisted_kv.transport.protocol import ADM_LOAD, CUT_REQUEST, CutRequest, GroupLoad, QuotaFigures

GROUP_SECONDS: Final = 3.0
"""A group that takes longer is left out. The other groups know its last usage."""


class QuotaStatus(msgspec.Struct, frozen=True):
    """A quota and its current usage.

    Attributes:
        name, prefixes, memory, evict: as given to ``set_quota``.
        used: the bytes that its keys use, or None if no group has reported on it.
        exhausted: whether writes that add to it are being rejected.
        rejections, evictions: the writes rejected and the keys evicted since the groups' leaders started.
    """

    name: str
    prefixes: tuple[str, ...]
    memory: int
    evict: bool
    used: int | None = None
    exhausted: bool = False
    rejections: int = 0
    evictions: int = 0


def combine_figures(groups: Sequence[Iterable[QuotaFigures]], has_all: bool) -> dict[str, QuotaFigures]:
    """Return the cluster's figures for each quota by name, given the figures of some leaders, or of all."""
    by_name: dict[str, list[QuotaFigures]] = {}
    for figures in groups:
        for each in figures:
            by_name.setdefault(each.name, []).append(each)
    combined = {}
    for name, own in sorted(by_name.items()):
        measured = sum([each.used_here for each in own])
        used = measured if has_all and len(own) == len(groups) else max(measured, *[each.used for each in own])
        counts = sum([each.rejections for each in own]), sum([each.evictions for each in own])
        is_exhausted = any(each.exhausted for each in own)
        combined[name] = QuotaFigures(name, own[0].memory, own[0].evict, used, used, is_exhausted, *counts)
    return combined


async def ask_leaders(
    configuration: Configuration, clock: IReactorTime, random: Random, network: INetwork, deadline: float
) -> list[GroupLoad]:
    """Return the load of each group whose leader responds."""
    deadline = min(deadline, clock.seconds() + GROUP_SECONDS)

    async def ask(member: GroupEntry) -> object:
        with (
            closing(LeaderClient(member.endpoints, clock, random, network)) as leader,
            suppress(Unavailable, Overloaded),
        ):
            return (await leader.call(ADM_LOAD, CUT_REQUEST.encode(CutRequest(member.gid)), deadline, False))[0]
        return None

    answers = await gather([ensureDeferred(ask(member)) for member in configuration.members])
    return [answer for answer in answers if isinstance(answer, GroupLoad)]


def statuses_of(quotas: Iterable[Quota], loads: Sequence[GroupLoad], groups: int) -> list[QuotaStatus]:
    """Return the status of each quota, given the loads of some of the cluster's ``groups``."""
    has_all = len(loads) == groups and not any(load.is_moving for load in loads)
    figures, statuses = combine_figures([load.quotas for load in loads], has_all), []
    for quota in quotas:
        known = figures.get(quota.name)
        usage = () if known is None else (known.used, known.exhausted, known.rejections, known.evictions)
        statuses.append(QuotaStatus(quota.name, quota.prefixes, quota.memory, quota.evict, *usage))
    return statuses
