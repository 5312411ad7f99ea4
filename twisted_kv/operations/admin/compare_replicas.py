"""``twisted-kv hash``: compares the data of the members of each group, shard by shard, at the same applied index.

Members apply the same entries at different times, and hashes from different log indexes cannot be compared. In an idle
group, all members are at the same index. In a busy group, each member is asked for its hashes at a future index, which
no member has reached yet.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final

from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater

from twisted_kv.client.clerk import Clerk
from twisted_kv.client.routing.cluster_vote import query_newest
from twisted_kv.client.routing.leader_pool import LeaderPool
from twisted_kv.common.codec import Malformed
from twisted_kv.common.constants import ETCD_LISTENERS, REDIS_LISTENERS
from twisted_kv.common.scheduling.waiting import wait_for_all
from twisted_kv.errors import KVError, NotAuthorized
from twisted_kv.interfaces import CallNotAuthorized, INetwork, LostAnswer, NotSent
from twisted_kv.operations.admin.backup import groups_with_data
from twisted_kv.state_machine.configuration import Configuration, GroupEntry
from twisted_kv.state_machine.keys.key_value_hash import MASK, format_hash, hash_items
from twisted_kv.transport.peer_messages import DIGESTS_REQUEST, Digests, DigestsRequest
from twisted_kv.transport.protocol import ADM_DIGESTS, ANSWERS

ENTRIES_AHEAD_MIN: Final = 8
ENTRIES_AHEAD_MAX: Final = 1 << 14
RETRY_SECONDS: Final = 0.1
ANSWER_SECONDS: Final = 5.0
"""Timeout of a call. A member hashes for at most half a second, and waits for the index for one second."""
HASHING_SECONDS_MAX: Final = 300.0


class ReplicaComparison:
    """Compares the members of every group.

    Args:
        seconds: how long to try for each group, not counting the time that its members need for hashing.
    """

    def __init__(
        self, network: INetwork, clock: Any, random: Random, controllers: Sequence[str], seconds: float
    ) -> None:
        self._network = network
        self._clock = clock
        self._call_leader = LeaderPool(clock, random, network)
        self._controllers = controllers
        self._seconds = seconds
        self._cluster = ""

    async def run(self) -> dict[str, Any]:
        """Compare all groups, and return a dict with the results.

        ``groups`` maps each gid to its ``compare_members`` report. ``keys`` and ``content`` are the key count and the
        hash of the whole store. Both are None unless each shard was found in exactly one group.
        """
        answer = await query_newest(self._network, self._clock, self._call_leader, self._controllers, self._seconds)
        self._cluster = answer.cluster
        members = groups_with_data(answer.configuration, include_sources=False)
        reports = await wait_for_all([ensureDeferred(self._compare_group(member)) for member in members])
        found = {member.gid: report for member, report in zip(members, reports, strict=True)}
        return {"groups": found, **total_content(answer.configuration, found.values())}

    async def _compare_group(self, member: GroupEntry) -> dict[str, Any]:
        begun = self._clock.seconds()
        ahead, answers = 0, await self._query_members(member, 0)
        while not is_comparable(answers):
            hashing = any(answer.state == "counting" for answer in answers.values() if isinstance(answer, Digests))
            if self._clock.seconds() - begun >= (HASHING_SECONDS_MAX if hashing else self._seconds):
                break
            highest = max((answer.applied for answer in answers.values() if isinstance(answer, Digests)), default=0)
            if hashing or not highest or any(getattr(each, "state", "") == "behind" for each in answers.values()):
                # Idle or not ready: next time they may have the same index.
                await deferLater(self._clock, RETRY_SECONDS)
                answers, ahead = await self._query_members(member, 0), 0
            else:
                ahead = min(2 * ahead or ENTRIES_AHEAD_MIN, ENTRIES_AHEAD_MAX)
                answers = await self._query_members(member, highest + ahead)
        return compare_members(answers)

    async def _query_members(self, member: GroupEntry, at: int) -> dict[str, Digests | str]:
        """Return each member's hashes, or the reason why there are none, by endpoint."""
        body = DIGESTS_REQUEST.encode(DigestsRequest(member.gid, at, self._cluster))
        answers = await wait_for_all([self._query_member(endpoint, body) for endpoint in member.endpoints])
        return dict(zip(member.endpoints, answers, strict=True))

    def _query_member(self, endpoint: str, body: bytes) -> Any:
        call = self._network.call(endpoint, ADM_DIGESTS, body, min(self._seconds, ANSWER_SECONDS))

        def answered(answer: bytes) -> Digests | str:
            try:
                decoded = ANSWERS.decode(answer)
            except Malformed as error:
                return f"it sent an invalid answer: {error}"
            return decoded if isinstance(decoded, Digests) else getattr(decoded, "text", "") or "it is not ready"

        def failed(failure: Any) -> str:
            if failure.check(CallNotAuthorized):
                raise NotAuthorized(str(failure.value))
            failure.trap(NotSent, LostAnswer)
            return str(failure.value) or "no answer"

        return call.addCallbacks(answered, failed)


def is_comparable(answers: Mapping[str, Digests | str]) -> bool:
    """Return whether at least one member answered, and all members that did sent hashes for the same log index.

    >>> is_comparable({"a": Digests(1, 7, "told", 7), "b": Digests(2, 8, "told", 7), "c": "no answer"})
    True
    >>> is_comparable({"a": Digests(1, 7, "told", 7), "b": Digests(2, 8, "told", 8)})
    False
    """
    hashes = [answer for answer in answers.values() if isinstance(answer, Digests)]
    return bool(hashes) and all(each.state == "told" for each in hashes) and len({each.at for each in hashes}) == 1


def compare_members(answers: Mapping[str, Digests | str]) -> dict[str, Any]:
    """Compare the hashes from the members of one group.

    Return a dict with these keys:

    - ``verdict``: "same", "differ", or "unknown" if no difference was found but some members could not be compared.
    - ``index``: the log index at which the members were compared, or None.
    - ``members``: the node numbers of the compared members.
    - ``missing``: the reason why each other endpoint was not compared.
    - ``shards``: the key count and hash of each stored shard, as most members report them.
    - ``differ``: the shards on which the members disagree, with each member's hash.
    """
    missing = {at: answer for at, answer in answers.items() if isinstance(answer, str)}
    hashes = [answer for answer in answers.values() if isinstance(answer, Digests)]
    if not is_comparable(answers):
        missing |= {
            at: "it is still hashing its data"
            if answer.state == "counting"
            else f"the members never had the same index; this one has applied entry {answer.applied}"
            for at, answer in answers.items()
            if isinstance(answer, Digests)
        }
        return {"verdict": "unknown", "index": None, "members": [], "missing": missing, "shards": [], "differ": []}
    held = {answer.node: {(copy.shard, copy.num): copy for copy in answer.copies} for answer in hashes}
    names = sorted({name for copies in held.values() for name in copies})
    shards, differ = [], []
    for name in names:
        contents = {node: _format_content(copies.get(name)) for node, copies in sorted(held.items())}
        texts = list(contents.values())
        common = max(dict.fromkeys(texts), key=texts.count)
        having = [copies[name] for copies in held.values() if name in copies]
        copy = next((each for each in having if _format_content(each) == common), having[0])
        facts = {"keys": copy.keys, "content": _format_content(copy), "owned": copy.owned}
        shards.append({"shard": name[0], "num": name[1], **facts})
        if len(set(texts)) > 1:
            differ.append({"shard": name[0], "num": name[1], "members": contents})
    verdict = "differ" if differ else "unknown" if missing else "same"
    index = hashes[0].at
    return {
        "verdict": verdict,
        "index": index,
        "members": sorted(held),
        "missing": missing,
        "shards": shards,
        "differ": differ,
    }


def total_content(configuration: Configuration, reports: Collection[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the key count and the hash of the whole store.

    Both are None unless every shard that has an owner was found in exactly one group.
    """
    owned = [shard for report in reports for shard in report["shards"] if shard["owned"]]
    expected = [shard for shard, holder in enumerate(configuration.holders) if holder is not None]
    if sorted(shard["shard"] for shard in owned) != expected:
        return {"keys": None, "content": None}
    content = sum(int(shard["content"], 16) for shard in owned) & MASK
    return {"keys": sum(shard["keys"] for shard in owned), "content": format_hash(content)}


async def leave_out_listeners(found: dict[str, Any], clerk: Clerk, timeout: float) -> None:
    """Subtract the etcd and Redis listeners' own keys from the totals. They are not data, and are not backed up."""
    if found["content"] is not None:
        with suppress(KVError):  # the members can also be compared without a leader
            own: dict[str, Any] = {}
            for prefix in (REDIS_LISTENERS, ETCD_LISTENERS):
                own |= {key: value async for key, value in clerk.items(prefix, timeout=min(timeout, ANSWER_SECONDS))}
            found["keys"] -= len(own)
            found["content"] = format_hash((int(found["content"], 16) - hash_items(own)) & MASK)


def _format_content(copy: Any) -> str:
    return "absent" if copy is None else format_hash(copy.content)
