"""Requests and answers in transit stay within the memory that is free. The listeners have further tests."""

import weakref

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from twisted_kv.common.constants import MIB, WIRE_PART_BYTES
from twisted_kv.common.memory.process_memory import ProcessMemory
from twisted_kv.common.memory.request_memory import ALWAYS_BYTES, request_memory
from twisted_kv.common.scheduling.fair_order import Share
from twisted_kv.errors import Overloaded
from twisted_kv.replica.log.fair_queue import FairQueue
from twisted_kv.transport.chunks import MemoryBudget, Uploads, UploadSlots


def test_a_buffer_may_have_a_quarter_of_what_is_free_and_always_a_little(free_memory):
    assert not request_memory.exceeds(64 * MIB, 64 * MIB) and request_memory.exceeds(64 * MIB + 1, 64 * MIB)
    free_memory(100 * MIB)
    assert [request_memory.exceeds(size * MIB, 64 * MIB) for size in (25, 26)] == [False, True]
    free_memory(-MIB)
    assert [request_memory.exceeds(ALWAYS_BYTES + more, 64 * MIB) for more in (0, 1)] == [False, True]


def test_commands_wait_for_the_log_only_while_memory_is_free(free_memory):
    queue, share, refusals = FairQueue(Clock(), MIB), Share(), []
    for size in (MIB, ALWAYS_BYTES, MIB):
        queue.run(share, size, Deferred).addErrback(refusals.append)
    assert not refusals
    free_memory(0)
    queue.run(share, MIB, Deferred).addErrback(refusals.append)
    assert [refusal.type for refusal in refusals] == [Overloaded]


def test_only_as_many_uploads_begin_as_can_finish(free_memory):
    free_memory(0)
    memory, clock = MemoryBudget(), Clock()
    uploads, count, begun = Uploads(memory, clock, UploadSlots(memory, clock)), 2 * MIB // WIRE_PART_BYTES, []
    with pytest.raises(Overloaded):
        for upload in range(20):
            uploads.part(upload, 0, count, bytes(WIRE_PART_BYTES))
            begun.append(upload)
    for upload in begun:
        for index in range(1, count):
            uploads.part(upload, index, count, bytes(WIRE_PART_BYTES))
    assert [len(uploads.take(upload)[0]) for upload in begun] == [2 * MIB] * 4


def test_garbage_is_collected_before_memory_counts_as_short():
    class Connection:
        pass

    connection = Connection()
    connection.protocol, left = connection, weakref.ref(connection)
    del connection
    ProcessMemory().free_after_trim(1 << 60)
    assert left() is None


def test_waiting_for_a_core_during_a_collection_does_not_delay_the_next_one(monkeypatch):
    now, collected_at = [0.0], []

    def collect():
        collected_at.append(now[0])
        now[0] += 10

    monkeypatch.setattr("gc.collect", collect)
    memory = ProcessMemory(now=lambda: now[0], processor_seconds=lambda: 0.0)
    for _ in range(2):
        memory.free_after_trim(1 << 60)
    assert collected_at == [0, 10]
