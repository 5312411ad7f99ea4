"""Implements increments with a time to live.

The servers have no such step. If the counter does not exist yet, the client first creates it with a put that sets the
time to live.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain

from twisted.internet.defer import Deferred

from twisted_kv.client.batching.pending_calls import plain_text
from twisted_kv.client.calls.leases import to_ms
from twisted_kv.client.calls.transactions import AnyStep, Append, Delete, Enqueue, Get, Increment, Is, Put, Transacted
from twisted_kv.errors import by_name
from twisted_kv.state_machine.operations import check_key

Steps = Sequence[AnyStep | Enqueue]


def counter_keys(steps: Iterable[AnyStep | Enqueue]) -> list[str]:
    """Return the key of each increment with a time to live."""
    return [plain_text(step.key) for step in steps if isinstance(step, Increment) and step.ttl is not None]


def expand_counters(steps: Steps, existing: Mapping[str, bool]) -> list[Steps]:
    """Translate each step into a list of steps that the servers support.

    ``existing`` says, for each of the ``counter_keys``, whether the key exists before the transaction.
    """
    exists, parts = dict(existing), list[Steps]()
    for step in steps:
        part: Steps = [step]
        if isinstance(step, Put | Append | Delete | Increment) and isinstance(key := plain_text(step.key), str):
            if isinstance(step, Increment) and step.ttl is not None:
                part = [Increment(key, step.by)] if exists[key] else [Put(key, "0", step.ttl), Increment(key, step.by)]
            exists[key] = not isinstance(step, Delete)
        parts.append(part)
    return parts


async def transact_with_counters(
    send: Callable[[Sequence[Is], Steps, Steps], Deferred[Transacted]],
    when: Sequence[Is],
    then: Steps,
    otherwise: Steps,
) -> Transacted:
    """Execute a transaction that contains increments with a time to live.

    ``send`` executes an ordinary transaction, and fails once the call has timed out.

    The steps to send depend on which counters exist. The first request assumes that all of them do. Every request
    includes conditions that check its assumptions, and is retried if they were wrong. A failed request therefore does
    not prove that ``when`` failed, so the ``otherwise`` steps are sent in a separate request.
    """
    for step in (*then, *otherwise):
        if isinstance(step, Increment) and step.ttl is not None:
            to_ms(step.ttl)
            if (refused := check_key(plain_text(step.key))) is not None:
                raise by_name(refused.error, refused.text)
    counters = counter_keys([*then, *otherwise])
    reads = [Get(key) for key in counters] + [Get(each.key) for each in when if otherwise and isinstance(each, Is)]
    exists, conditions, holds = [True] * len(counters), when, True
    while True:
        parts = expand_counters(then if holds else otherwise, dict(zip(counters, exists, strict=True)))
        assumed = [Is(key, exists=does) for key, does in zip(counters, exists, strict=True)]
        done = await send([*conditions, *assumed], [*chain(*parts)], reads)
        if done:
            results = iter(done.results)
            return Transacted(holds, tuple([[next(results) for _ in part][-1] for part in parts]), done.revision)
        found = [entry is not None for entry in done.results[: len(counters)]]
        holds = not holds or found != exists
        if not holds and not otherwise:
            return Transacted(False, (), done.revision)
        compared = zip(reads[len(counters) :], done.results[len(counters) :], strict=True)
        unchanged = [Is(read.key, revision=entry.revision if entry else 0) for read, entry in compared]
        exists, conditions = found, when if holds else unchanged
