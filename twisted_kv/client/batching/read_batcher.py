"""Sends the reads of one group in batches, without sessions."""

from collections.abc import Sequence
from typing import Any

from twisted_kv.client.batching.batcher import KEY_LOCKED, Batcher, Request, count_answers
from twisted_kv.client.batching.pending_calls import ENTRY, READ, Call
from twisted_kv.state_machine.commands import READS, Done, ErrorOutcome, Outcome, Read, WrongGroup
from twisted_kv.transport.protocol import KV_READ


class ReadBatcher(Batcher):
    """Queue of reads, which need no session and can be repeated."""

    def _next_request(self) -> Request | None:
        calls = self._take_batch()
        return self._make_request(KV_READ, self._encode(calls), calls) if calls else None

    def _encode(self, calls: list[Call]) -> bytes:
        entries = any(call.verb == ENTRY for call in calls)
        query = Read(tuple([call.key for call in calls]), self._router.caller, self._router.cluster, entries)
        return READS.encode(query)

    def _can_send(self, call: Call) -> bool:
        return True

    def _on_results(self, calls: Sequence[Call], outcomes: Sequence[Outcome]) -> None:
        executed = 0
        locked: list[Call] = []
        for call, outcome in zip(calls, outcomes, strict=False):
            if call.settled:
                continue
            call.in_flight = False
            if isinstance(outcome, Done):
                executed += 1
                self._on_value(call, outcome.value)
            elif isinstance(outcome, WrongGroup) and outcome.is_locked:
                locked.append(call)
            elif isinstance(outcome, WrongGroup):
                self._router.on_wrong_group(call, self._leader, outcome)
            elif isinstance(outcome, ErrorOutcome):
                call.refuse(outcome)
        count_answers(calls, executed)
        if locked:
            self._long_poll(locked, KEY_LOCKED, "read", self._encode)

    def _on_value(self, call: Call, found: Any) -> None:
        """Settle a call with the result. That is an Entry's fields if any call in the batch needs them, or a value."""
        if found is None:
            call.succeed(call.default)
        elif call.verb == READ:
            call.succeed(found[1] if isinstance(found, list) else found)
        else:
            call.succeed(found)
