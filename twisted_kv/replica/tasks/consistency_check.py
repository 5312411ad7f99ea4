"""Periodically compares the data of a group's members. A member that differs from the majority stops.

The leader asks all members for their hashes as of the same entry, finds the hashes on which a majority agrees, and
sends them to all members. Each member, including the leader, compares them with its own and stops if they differ. If no
majority agrees, no member stops. The majority is counted among all voters, so a voter that does not answer counts for
neither side. Learners are compared, but have no vote.

Members of different versions compare their hashes too, so a change to the hash function needs a new verb. Otherwise, an
upgrade would stop healthy members.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final, Literal, NamedTuple

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from twisted_kv.common.codec import Malformed
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.common.scheduling.waiting import gather
from twisted_kv.consensus.quorum import is_quorum
from twisted_kv.consensus.types import NodeID
from twisted_kv.errors import START_AGAIN_ADVICE, StartRefused
from twisted_kv.interfaces import Handler, LostAnswer, NotSent
from twisted_kv.replica.handlers.base import HandlerContext, Handlers
from twisted_kv.replica.handlers.hash_handlers import HashHandlers
from twisted_kv.replica.log.ready_loop import Replica
from twisted_kv.replica.member_parts import MemberParts
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.transport.peer_messages import (
    DIGESTS_REQUEST,
    MAJORITY_HASHES,
    CopyDigest,
    Digests,
    DigestsRequest,
    MajorityHashes,
)
from twisted_kv.transport.protocol import ANSWERS, PEER_DIGESTS, PEER_VERDICT

_log: Final = Logger(__name__)
NEVER: Final = -1
FIRST_SECONDS: Final = 60.0
"""A new leader compares within about this time, because it may have been restarted with the data it was stopped for."""
AGAIN_SECONDS: Final = 0.1
ANSWER_SECONDS: Final = 5.0
COUNTING_SECONDS_MAX: Final = 1200.0
"""Enough for about ten million keys while clients are writing."""
ATTEMPTS: Final = 12
Result = Literal["same", "differ", "undecided", "skipped"]

AHEAD_FIRST: Final = 8
AHEAD_TIMES: Final = 4


class DataDiffers(StartRefused):
    """Stops a member whose data differs from the majority's."""


class Comparison(NamedTuple):
    """The result of a comparison.

    Attributes:
        result: "same" if all answers are equal, "differ" if a majority agrees but others differ, "undecided" if a
            majority answered but no majority agrees, or "skipped" if no majority answered.
        agreed: the voters that agree with the majority, in ascending order.
        differ: the other members that answered.
        copies: the majority's hashes.
    """

    result: Result
    agreed: tuple[NodeID, ...] = ()
    differ: tuple[NodeID, ...] = ()
    copies: tuple[CopyDigest, ...] = ()


def compare(answers: Mapping[NodeID, Digests], voters: frozenset[NodeID]) -> Comparison:
    """Compare the hashes of members, all as of the same entry.

    >>> content = (CopyDigest(3, 1, 2, 99, True),)
    >>> good, bad = (Digests(0, 7, "told", 7, copies, True) for copies in (content, ()))
    >>> compare({1: good, 2: bad, 3: good}, frozenset({1, 2, 3}))[:3]
    ('differ', (1, 3), (2,))
    >>> compare({1: good, 2: bad}, frozenset({1, 2, 3}))[:3]
    ('undecided', (), (1, 2))
    """
    # A member may not know yet that it was removed.
    counting = {node for node, answer in answers.items() if answer.voter} & voters
    if not is_quorum(counting, voters):
        return Comparison("skipped")
    for copies in dict.fromkeys(answer.copies for answer in answers.values()):
        holding = {node for node, answer in answers.items() if answer.copies == copies}
        agreed = holding & counting
        if is_quorum(agreed, voters):
            differ = tuple(sorted(answers.keys() - holding))
            return Comparison("differ" if differ else "same", tuple(sorted(agreed)), differ, copies)
    return Comparison("undecided", (), tuple(sorted(answers)))


def must_stop(majority: MajorityHashes, own: tuple[CopyDigest, ...], node: NodeID, voters: frozenset[NodeID]) -> bool:
    """Return whether a member must stop, because its own hashes differ from the majority's.

    Args:
        own: the member's hashes as of the entry that ``majority`` names.
    """
    return node not in majority.agreed and is_quorum(majority.agreed, voters) and own != majority.copies


def differing_shards(own: tuple[CopyDigest, ...], others: tuple[CopyDigest, ...]) -> tuple[int, ...]:
    """Return the shards whose hashes differ, in ascending order.

    >>> differing_shards((CopyDigest(3, 1, 2, 99, True), CopyDigest(4, 1, 0, 0, True)), (CopyDigest(4, 1, 0, 0, True),))
    (3,)
    """
    return tuple(sorted({copy.shard for copy in {*own} ^ {*others}}))


def next_index(applied: Mapping[NodeID, int], attempt: int) -> int:
    """Return the index of the entry to compare at.

    Attempts alternate between two choices. The last index that any member has applied suits an idle group. An index
    further ahead each time suits a busy group, because the entry must not be applied before all members have received
    the request.

    Args:
        applied: the last applied index of each member that answered. It must not be empty.
        attempt: the attempt number, from 0.

    >>> [next_index({1: 90, 2: 100}, attempt) for attempt in range(6)]
    [100, 108, 100, 132, 100, 228]
    """
    rounds, is_ahead = divmod(attempt, 2)
    return max(applied.values()) + (AHEAD_FIRST * AHEAD_TIMES**rounds if is_ahead else 0)


class ConsistencyCheck(Handlers):
    """Compares the members' data while this member is the leader, and checks its own data against the result.

    Args:
        hashes: computes this member's hashes.
        seconds: the approximate interval between comparisons. With NEVER, this member starts none, but still takes part
            in them.
        failed: called with the reason if this member must stop.
    """

    def __init__(
        self,
        context: HandlerContext,
        parts: MemberParts,
        machine: GroupMachine,
        hashes: HashHandlers,
        seconds: float,
        failed: Callable[[Failure], None],
    ) -> None:
        super().__init__(context)
        self._log_fields = parts.log_fields
        self._peers = parts.peers
        self._machine = machine
        self._network = parts.network
        self._random = parts.random
        self._seconds = seconds
        self._hashes = hashes
        self._running_replica: Replica | None = None
        self._voters: frozenset[NodeID] = frozenset()
        self._fail = failed
        self._timer = Timer(self._clock)
        self._running: Deferred[Any] | None = None
        self._was_leader = False
        self._stopped = False

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The request handlers, by verb."""
        return {PEER_VERDICT: self._handler(PEER_VERDICT, self.on_majority_hashes)}

    def start(self, replica: Replica, voters: frozenset[NodeID]) -> None:
        """Start, once the group has formed."""
        self._running_replica, self._voters = replica, voters
        self._wait(self._seconds)

    def set_voters(self, voters: frozenset[NodeID]) -> None:
        """Use these voters from now on."""
        self._voters = voters
        if self._running is None and not self._timer.is_running:
            self._wait(self._seconds)  # until now, this was the only member

    def stop(self) -> None:
        """Stop comparing."""
        self._stopped = True
        self._timer.stop()
        if self._running is not None:
            self._running.cancel()

    def on_role_change(self, is_leader: bool) -> None:
        """Handle a possible change of this member's role. This can be called before ``start``."""
        before, self._was_leader = self._was_leader, is_leader
        due = self._timer.due
        if is_leader and not before and due is not None and due - self._clock.seconds() > FIRST_SECONDS:
            self._wait(FIRST_SECONDS)

    # ── the leader ─────────────────────────────────────────────────────────────────────────────────

    def _wait(self, seconds: float) -> None:
        if self._seconds == NEVER or self._stopped or len(self._peers) == 1:
            return
        self._timer.start(seconds * (0.75 + 0.5 * self._random.random()), self._begin)

    def _begin(self) -> None:
        assert self._running_replica is not None
        if not self._running_replica.is_leader:
            self._wait(self._seconds)
            return
        self._running = ensureDeferred(self.compare())
        self._running.addErrback(self._on_error).addCallback(self._on_compared)

    def _on_error(self, failure: Failure) -> None:
        if not self._stopped:
            _log.failure("A comparison broke", failure, event="comparison_broke", **self._log_fields)

    def _on_compared(self, majority: MajorityHashes | None) -> None:
        self._running = None
        if majority is not None:
            self._check_own(majority)
        self._wait(self._seconds)

    async def compare(self) -> MajorityHashes | None:
        """Compare all members once, and send the result to the others. Return it if a majority agrees."""
        at, comparable = await self._collect_hashes()
        finding = compare(comparable, self._voters)
        self._stats.comparisons[finding.result] += 1
        self._log_result(at, finding)
        if not finding.agreed:
            return None
        assert self._running_replica is not None
        majority = MajorityHashes(
            self._gid, self._node, at, finding.agreed, finding.copies, self._running_replica.identity
        )
        for node, endpoint in self._peers.items():
            if node in comparable and node != self._node:
                call = self._network.call(endpoint, PEER_VERDICT, MAJORITY_HASHES.encode(majority), ANSWER_SECONDS)
                call.addErrback(_ignore)
        return majority

    def _log_result(self, at: int, finding: Comparison) -> None:
        differ = list(finding.differ)
        if finding.result == "differ":
            _log.error(
                "The data of members {differ} differs from that of {agreed} after entry {index}, so they must stop",
                event="replicas_differ",
                **self._log_fields,
                index=at,
                agreed=list(finding.agreed),
                differ=differ,
            )
        elif finding.result == "undecided":
            _log.error(
                "Members {differ} have different data after entry {index}. No majority agrees, so no member stops",
                event="replicas_undecided",
                **self._log_fields,
                index=at,
                differ=differ,
            )

    async def _collect_hashes(self) -> tuple[int, dict[NodeID, Digests]]:
        """Return an index and the hashes as of that entry, from as many members as possible."""
        answers = await self._wait_until_hashed()
        best: tuple[int, dict[NodeID, Digests]] = (0, {})
        for attempt in range(ATTEMPTS):
            if not answers:
                break
            at = next_index({node: answer.applied for node, answer in answers.items()}, attempt)
            answers = await self._ask_all(at)
            comparable = {node: answer for node, answer in answers.items() if (answer.state, answer.at) == ("told", at)}
            if len(comparable) > len(best[1]):
                best = at, comparable
            if len(comparable) == len(answers):
                break
            await deferLater(self._clock, AGAIN_SECONDS)
        return best

    async def _wait_until_hashed(self) -> dict[NodeID, Digests]:
        """Return all members' answers once they have hashed all their keys, or after COUNTING_SECONDS_MAX."""
        deadline = self._clock.seconds() + COUNTING_SECONDS_MAX
        while True:
            answers = await self._ask_all(0)
            counting = any(answer.state == "counting" for answer in answers.values())
            if not counting or self._clock.seconds() >= deadline:
                return answers
            await deferLater(self._clock, AGAIN_SECONDS)

    async def _ask_all(self, at: int) -> dict[NodeID, Digests]:
        """Return the hashes of every member that answers, by node."""
        body = DIGESTS_REQUEST.encode(DigestsRequest(self._gid, at, self._machine.cluster))
        peers = dict(self._peers)  # the members may change before all have answered
        asked = [
            self._hashes.hashes(at) if node == self._node else self._ask(endpoint, body)
            for node, endpoint in peers.items()
        ]
        answers = await gather(asked)
        found = zip(peers, answers, strict=True)
        return {node: answer for node, answer in found if isinstance(answer, Digests) and answer.node == node}

    def _ask(self, endpoint: str, body: bytes) -> Deferred[Any]:
        answer = self._network.call(endpoint, PEER_DIGESTS, body, ANSWER_SECONDS)
        return answer.addCallback(ANSWERS.decode).addErrback(_ignore)

    # ── every member ───────────────────────────────────────────────────────────────────────────────

    def on_majority_hashes(self, body: bytes) -> Deferred[Any]:
        """Handle PEER_VERDICT."""
        majority = MAJORITY_HASHES.decode(body)
        if majority.gid != self._gid or majority.sender not in self._peers:
            return self._reject(f"this is a server of group {self._gid}, and nobody here is asked by that one")
        if self._running_replica is not None and majority.identity not in ("", self._running_replica.identity):
            return self._reject(f"this is a server of another group {self._gid}")
        self._check_own(majority)
        return self._answer(Done(True))

    def _check_own(self, majority: MajorityHashes) -> None:
        own = self._own_hashes(majority.at)
        if own is None or self._stopped:
            return
        # Hash all keys again next time: hashes that are only updated with each write would miss damaged memory.
        self._machine.content_hashes.forget()
        if must_stop(majority, own, self._node, self._voters):
            self._fail(Failure(DataDiffers(_message(majority, own))))

    def _own_hashes(self, at: int) -> tuple[CopyDigest, ...] | None:
        """Return this member's hashes as of an entry, or None if they are not known."""
        contents, replica = self._machine.content_hashes, self._running_replica
        if replica is None or replica.is_replacing_state or replica.applied < at or at not in contents.requests:
            return None
        noted = contents.hashes_at(at)
        return None if noted is None else tuple([CopyDigest(*copy) for copy in noted])


def _ignore(failure: Failure) -> None:
    """Ignore members that do not answer."""
    failure.trap(NotSent, LostAnswer, Malformed)


def _message(majority: MajorityHashes, own: tuple[CopyDigest, ...]) -> str:
    """Return the error message for a member that must stop."""
    shards = differing_shards(own, majority.copies)
    named = ", ".join(map(str, shards[:8])) + (" and others" if len(shards) > 8 else "")
    return (
        "the data of this server differs from the majority of its group (members "
        f"{', '.join(map(str, majority.agreed))}, after entry {majority.at}): shards {named}. {START_AGAIN_ADVICE}. If "
        "it stops with this error again, move its directory away, and start it with an empty one; it then receives the "
        "data from the other members. But if those members were started with older copies of their directories, only "
        "this directory is complete: keep it"
    )
