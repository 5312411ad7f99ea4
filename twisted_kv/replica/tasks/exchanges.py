"""A coordinator's messages to the other groups: one ExchangeBatch per group and batch (state_machine/batch_commands).

A batch waits for a group a few times as long as that group has recently needed. It then goes on without the group,
which is *silent* and gets no parts until it has answered again. Nothing is aborted: the transactions that need the
group wait in memory, without locks.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from twisted_kv.common.constants import MIB
from twisted_kv.common.scheduling.tasks import Timer
from twisted_kv.replica.contention_settings import BatchSettings
from twisted_kv.replica.handlers.intents import Intents
from twisted_kv.replica.tasks.chores import Chores
from twisted_kv.replica.tasks.step_sender import NO_ANSWER, StepSender
from twisted_kv.state_machine.batch_commands import (
    EXCHANGE_ANSWERS,
    NO_BATCH,
    NO_TOKEN,
    BatchId,
    BatchPart,
    ExchangeBatch,
    Exchanged,
    Finish,
    Intent,
)
from twisted_kv.state_machine.commands import Done, ErrorOutcome, WrongGroup
from twisted_kv.state_machine.commit_commands import Branch
from twisted_kv.state_machine.group.shard_group import GroupMachine

VOTE_BYTES: Final = 2 * MIB
"""The size limit of the results in the votes of all groups, which are logged in one entry."""
RECENT_WEIGHT: Final = 0.9
"""The estimate of a group's answer time is the longest recent one. It shrinks by this factor with each answer."""


@dataclass(slots=True)
class Offer:
    """What a batch asks of one group. ``shards`` are the shards of the parts."""

    parts: list[BatchPart] = field(default_factory=list)
    shards: set[int] = field(default_factory=set)
    intents: list[Intent] = field(default_factory=list)


@dataclass(slots=True)
class _Link:
    """What the coordinator knows about one group.

    Attributes:
        seconds: how long its answers have recently taken.
        silence: why it gets no parts, or "" if it is responsive.
        retry_at: when it may be asked again after a failure.
        is_old: whether it has rejected an ExchangeBatch, because it is below BATCH_LEVEL.
        intents: the intents in the last ExchangeBatch.
    """

    seconds: float = 0.0
    silence: str = ""
    request_count: int = 0
    retry_at: float = 0.0
    is_old: bool = False
    intents: tuple[Intent, ...] = ()


@dataclass(slots=True, eq=False)
class _Ending:
    """A batch's decision, and the tokens of its locks that are not released yet, by shard."""

    batch: BatchId
    branches: dict[int, Branch]
    stamp: int
    unsent: dict[int, int]
    sent_count: int = 0


@dataclass(slots=True)
class _Answers:
    """The answers to one batch. ``done`` fires when there are no ``missing`` groups, or their time is up."""

    missing: set[int]
    answers: dict[int, Exchanged] = field(default_factory=dict)
    done: Deferred[None] = field(default_factory=Deferred)


class Exchanges:
    """The exchanges of one leader.

    Attributes:
        finished: the batches that have a stored decision, and no locks left.
    """

    def __init__(
        self,
        gid: int,
        machine: GroupMachine,
        sender: StepSender,
        intents: Intents,
        clock: IReactorTime,
        settings: BatchSettings,
    ) -> None:
        self._gid = gid
        self._machine = machine
        self._sender = sender
        self._intents = intents
        self._clock = clock
        self._settings = settings
        self._links: defaultdict[int, _Link] = defaultdict(_Link)
        self._endings: dict[_Ending, None] = {}
        self._requests, self._numbers = Chores(), count()
        self._patience = Timer(clock)
        self.finished: dict[BatchId, None] = {}

    def cancel(self) -> None:
        """Forget everything. The next leader finishes the stored decisions, and other locks resolve themselves."""
        self._patience.stop()
        self._requests.cancel()
        self._links.clear()
        self._endings.clear()
        self.finished.clear()

    def is_old(self, gid: int) -> bool:
        """Return whether a group has recently rejected an ExchangeBatch."""
        link = self._links[gid]
        return link.is_old and self._clock.seconds() < link.retry_at

    def seconds_of(self, gid: int) -> float:
        """Return how long a group's answers have recently taken."""
        return self._links[gid].seconds

    def silence_of(self, gid: int) -> str:
        """Return why a group gets no parts, or "" if it does."""
        return self._links[gid].silence

    def finish(
        self, batch: BatchId, tokens: Iterable[tuple[int, int]], branches: dict[int, Branch], stamp: int = 0
    ) -> None:
        """Release locks with the next exchanges, and repeat that until it has succeeded."""
        if unsent := dict(tokens):
            self._endings[_Ending(batch, branches, stamp, unsent)] = None
        elif branches:
            self.finished[batch] = None

    def known_batches(self) -> set[BatchId]:
        """Return the batches that are being finished, or have been."""
        return {ending.batch for ending in self._endings} | self.finished.keys()

    async def collect_votes(self, batch: BatchId, offers: Mapping[int, Offer]) -> dict[int, Exchanged]:
        """Send a batch, and return the answers that arrive in time, by gid. Later ones have their locks released."""
        asked = [gid for gid, offer in offers.items() if offer.parts]
        round_ = _Answers({*asked})
        self._send(batch, offers, round_)
        if round_.missing:
            self._patience.start(max([self._patience_for(gid) for gid in asked]), round_.done.callback, None)
            await round_.done
        for gid in asked:
            if gid not in round_.answers and not self.is_old(gid):
                self._links[gid].silence = self._links[gid].silence or NO_ANSWER
                self.finish(batch, [(shard, NO_TOKEN) for shard in sorted(offers[gid].shards)], {})
        return round_.answers

    def flush(self, offers: Mapping[int, Offer]) -> None:
        """Send the waiting finishes, and the intents of ``offers``, which have no parts."""
        self._send(NO_BATCH, offers, _Answers(set()))

    def flush_finishes(self, withdraws: bool) -> None:
        """Send the waiting finishes. The coordinator's intents are either withdrawn or repeated."""
        self._send(NO_BATCH, {}, _Answers(set()), keeps_intents=not withdraws)

    def _patience_for(self, gid: int) -> float:
        return self._settings.patience(self._links[gid].seconds) + self._sender.seconds_for(0)

    def _may_ask(self, gid: int) -> bool:
        link = self._links[gid]
        return self._clock.seconds() >= link.retry_at and not (link.silence and link.request_count)

    def _send(self, batch: BatchId, offers: Mapping[int, Offer], round_: _Answers, keeps_intents: bool = False) -> None:
        """Send an ExchangeBatch to each group that has an offer, a lock to release, or intents to withdraw.

        An empty offer makes a silent group show whether it is back.
        """
        finishes, cluster, vote_bytes = self._take_finishes(), self._machine.cluster, VOTE_BYTES // (len(offers) or 1)
        self._intents.time += 1
        withdrawn = [] if keeps_intents else [gid for gid, link in self._links.items() if link.intents]
        for gid in sorted({*offers, *finishes, *withdrawn}):
            offer, link, sent = offers.get(gid) or Offer(), self._links[gid], finishes.get(gid, {})
            if offer.parts or sent or self._may_ask(gid):
                link.intents = link.intents if keeps_intents else tuple(offer.intents)
                link.request_count += 1
                ended = tuple(
                    [Finish(each.batch, tuple(tokens), each.branches, each.stamp) for each, tokens in sent.items()]
                )
                time, parts = self._intents.time, tuple(offer.parts)
                request = ExchangeBatch(ended, batch, parts, cluster, self._gid, time, link.intents, vote_bytes)
                self._requests.start(self._exchange, next(self._numbers), gid, request, sent, round_)

    def _take_finishes(self) -> dict[int, dict[_Ending, list[tuple[int, int]]]]:
        """Mark the tokens that can be sent now as sent, and return them by gid."""
        finishes: dict[int, dict[_Ending, list[tuple[int, int]]]] = {}
        for ending in self._endings:
            for shard in [*ending.unsent]:
                if (gid := self._sender.gid_of(shard)) in finishes or self._may_ask(gid):
                    finishes.setdefault(gid, {}).setdefault(ending, []).append((shard, ending.unsent.pop(shard)))
                    ending.sent_count += 1
        return finishes

    async def _exchange(
        self,
        _: int,
        gid: int,
        request: ExchangeBatch,
        sent: Mapping[_Ending, Sequence[tuple[int, int]]],
        round_: _Answers,
    ) -> None:
        link, began = self._links[gid], self._clock.seconds()
        answer = await self._sender.request(gid, request)
        now, link.request_count = self._clock.seconds(), link.request_count - 1
        if isinstance(answer, ErrorOutcome) or type(first := answer[0]) is not Done:
            link.is_old = isinstance(answer, ErrorOutcome) and answer.error == "BadRequest"
            link.silence = "" if link.is_old else answer.text if isinstance(answer, ErrorOutcome) else NO_ANSWER
            link.retry_at = now + (
                self._settings.old_group_seconds if link.is_old else self._settings.silent_retry_seconds
            )
            self._on_finished(sent, None)
        else:
            exchanged = EXCHANGE_ANSWERS.decode(first.value)
            self._intents.time = max(self._intents.time, exchanged.time)
            link.silence, link.is_old = "", False
            if request.parts:  # one pause of a group must not make later batches wait as long
                took = min(now - began, self._settings.patience(link.seconds))
                link.seconds = max(took, RECENT_WEIGHT * link.seconds)
                if not round_.done.called:
                    round_.answers[gid] = exchanged
            self._on_finished(sent, {each.shard for each in answer[1:] if type(each) is WrongGroup})
        round_.missing.discard(gid)
        if request.parts and not round_.missing and not round_.done.called:
            self._patience.stop()
            round_.done.callback(None)

    def _on_finished(self, sent: Mapping[_Ending, Sequence[tuple[int, int]]], moved: set[int] | None) -> None:
        """Record which locks a request has released: all but those in ``moved``, or none if that is None."""
        for ending, tokens in sent.items():
            ending.sent_count -= len(tokens)
            ending.unsent.update([token for token in tokens if moved is None or token[0] in moved])
            if not ending.unsent and not ending.sent_count:
                del self._endings[ending]
                if ending.branches:
                    self.finished[ending.batch] = None
