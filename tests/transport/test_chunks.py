"""Large request and response bodies are sent in parts."""

import pytest
from twisted.internet.task import Clock

from twisted_kv.common.constants import OUTBOX_BYTES_MAX, WIRE_BODY_BYTES_MAX, WIRE_PART_BYTES
from twisted_kv.errors import BadRequest, OutcomeUnknown, Overloaded
from twisted_kv.transport import chunks
from twisted_kv.transport.chunks import (
    ARRIVING_BYTES_MAX,
    SLOT_SECONDS,
    TRANSFER_BYTES_MAX,
    TRANSFER_IDLE_SECONDS,
    UNFINISHED_MAX,
    Answers,
    MemoryBudget,
    Uploads,
    UploadSlots,
    part_count,
)

PART = WIRE_PART_BYTES


def uploads(memory=None, clock=None):
    memory, clock = memory or MemoryBudget(), clock or Clock()
    return Uploads(memory, clock, UploadSlots(memory, clock))


def test_a_body_is_complete_with_its_last_part_and_is_taken_once():
    """Scenario 50."""
    receiver = uploads()
    receiver.part(7, 0, 2, b"a" * PART)
    with pytest.raises(BadRequest):
        receiver.take(7)
    receiver.part(7, 1, 2, b"b")
    assert receiver.take(7)[0] == b"a" * PART + b"b"
    with pytest.raises(BadRequest):
        receiver.take(7)


@pytest.mark.parametrize(
    "second",
    [(7, 2, 3, b"x"), (7, 0, 3, b"x"), (7, 1, 4, b"x"), (7, 1, 3, b""), (7, 1, 3, b"x" * (PART + 1)), (8, 1, 3, b"x")],
)
def test_an_invalid_part_ends_the_upload_and_frees_its_memory(second):
    """A gap must never be filled with other data."""
    memory = MemoryBudget()
    receiver = uploads(memory)
    receiver.part(7, 0, 3, b"x" * 100)
    with pytest.raises(BadRequest):
        receiver.part(*second)
    if second[0] == 7:
        assert memory.free == TRANSFER_BYTES_MAX
        with pytest.raises(BadRequest):
            receiver.part(7, 1, 3, b"x")


def test_the_size_of_a_body_is_limited():
    """Hazard S4."""
    receiver, piece, count = uploads(), b"x" * PART, part_count(WIRE_BODY_BYTES_MAX) + 1
    for index in range(WIRE_BODY_BYTES_MAX // PART):
        receiver.part(1, index, count, piece)
    with pytest.raises(BadRequest):
        for index in range(WIRE_BODY_BYTES_MAX // PART, count):
            receiver.part(1, index, count, piece)


def test_the_number_and_total_size_of_uploads_are_limited():
    """Hazard S5: ``Overloaded`` means that the request had no effect."""
    receiver = uploads()
    for upload in range(UNFINISHED_MAX):
        receiver.part(upload, 0, 2, b"x")
    with pytest.raises(Overloaded):
        receiver.part(UNFINISHED_MAX, 0, 2, b"x")
    memory = MemoryBudget(1_000)
    first, second = uploads(memory), uploads(memory)
    first.part(1, 0, 2, b"x" * 600)
    with pytest.raises(Overloaded):
        second.part(1, 0, 2, b"x" * 600)
    first.clear()
    second.part(1, 0, 2, b"x" * 600)


def test_a_body_counts_until_it_is_released():
    """The handler still uses it."""
    memory = MemoryBudget(1_000)
    receiver = uploads(memory)
    receiver.part(1, 0, 1, b"x" * 600)
    _, release = receiver.take(1)
    with pytest.raises(Overloaded):
        receiver.part(2, 0, 1, b"x" * 600)
    release()
    receiver.part(3, 0, 1, b"x" * 600)


def test_unused_transfers_expire():
    """Incomplete uploads and answers that are not fetched must not stay in memory."""
    clock, memory = Clock(), MemoryBudget()
    receiver, answers = uploads(memory, clock), Answers(memory, clock)
    receiver.part(1, 0, 3, b"x")
    number, _ = answers.keep(b"y" * 2 * PART)
    clock.advance(TRANSFER_IDLE_SECONDS)
    receiver.part(2, 0, 3, b"x")
    receiver.part(1, 1, 3, b"x")
    answers.fetch(number, 0)
    clock.advance(TRANSFER_IDLE_SECONDS / 2)
    receiver.expire()
    answers.expire()
    receiver.part(1, 2, 3, b"x")
    answers.fetch(number, 0)
    clock.advance(TRANSFER_IDLE_SECONDS * 2)
    receiver.expire()
    answers.expire()
    with pytest.raises(BadRequest):
        receiver.take(1)
    with pytest.raises(BadRequest):
        answers.fetch(number, 0)
    assert memory.free == TRANSFER_BYTES_MAX


def test_an_answer_is_removed_with_its_last_part():
    memory = MemoryBudget()
    answers = Answers(memory, Clock())
    number, size = answers.keep(b"a" * PART + b"b")
    assert size == PART + 1
    assert answers.fetch(number, 0) == b"a" * PART
    for index in (-1, 2):
        with pytest.raises(BadRequest):
            answers.fetch(number, index)
    assert answers.fetch(number, 1) == b"b"
    with pytest.raises(BadRequest):
        answers.fetch(number, 0)
    assert memory.free == TRANSFER_BYTES_MAX


def test_an_answer_without_free_memory_is_an_unknown_outcome():
    """The call has been executed, and ``Overloaded`` would mean that it had no effect."""
    answers = Answers(MemoryBudget(100), Clock())
    with pytest.raises(OutcomeUnknown):
        answers.keep(b"x" * 101)
    with pytest.raises(OutcomeUnknown):
        Answers(MemoryBudget(), Clock()).keep(b"x" * (WIRE_BODY_BYTES_MAX + 1))
    many = Answers(MemoryBudget(), Clock())
    for _ in range(UNFINISHED_MAX):
        many.keep(b"x")
    with pytest.raises(OutcomeUnknown):
        many.keep(b"x")


def test_an_answer_after_the_connection_is_lost_uses_no_memory():
    memory = MemoryBudget()
    answers = Answers(memory, Clock())
    answers.keep(b"x" * 100)
    answers.clear()
    with pytest.raises(OutcomeUnknown):
        answers.keep(b"x" * 100)
    assert memory.free == TRANSFER_BYTES_MAX


def test_the_memory_limit_allows_several_bodies_of_maximum_size():
    assert TRANSFER_BYTES_MAX >= 4 * WIRE_BODY_BYTES_MAX
    assert OUTBOX_BYTES_MAX >= WIRE_BODY_BYTES_MAX


def test_the_number_of_parts_is_limited():
    """Each part also needs some memory besides its bytes."""
    memory = MemoryBudget()
    receiver = uploads(memory)
    with pytest.raises(BadRequest):
        receiver.part(1, 0, chunks.parts_max() + 1, b"ab")
    assert memory.free == TRANSFER_BYTES_MAX
    assert part_count(WIRE_BODY_BYTES_MAX) <= chunks.parts_max()
    receiver.part(2, 0, chunks.parts_max(), b"ab")


def test_uploads_begin_in_turn_and_a_slow_one_does_not_hold_up_the_others():
    clock, begun = Clock(), []
    receiver = uploads(clock=clock)
    for upload in range(5):
        slot = receiver.wait_for_slot(upload, ARRIVING_BYTES_MAX // 2)
        slot.addCallbacks(lambda _, upload=upload: begun.append(upload), lambda failure: begun.append(failure.type))
    with pytest.raises(Overloaded):
        receiver.part(5, 0, 3, bytes(PART))
    receiver.part(6, 0, 2, bytes(PART))
    assert begun == [0, 1], "only the small one has passed"
    receiver.cancel(3)
    receiver.cancel(0)
    assert begun == [0, 1, Overloaded, 2]
    clock.advance(SLOT_SECONDS)
    receiver.expire()
    assert begun == [0, 1, Overloaded, 2, 4]


def test_a_turn_lasts_until_its_request_was_executed():
    """Otherwise more requests would arrive than the server can execute, and be refused and sent again."""
    receiver = uploads()
    for index in range(3):
        receiver.part(1, index, 3, bytes(PART))
    (_, release), slot = receiver.take(1), receiver.wait_for_slot(2, ARRIVING_BYTES_MAX - PART)
    assert not slot.called
    release()
    assert slot.called


def test_clients_can_take_neither_the_turn_nor_the_memory_of_a_message_of_consensus():
    memory, clock = MemoryBudget(3 * PART), Clock()
    slots = UploadSlots(memory, clock)
    client, member = Uploads(memory, clock, slots), Uploads(memory, clock, slots)
    member.is_consensus = True
    for receiver in (client, member):
        for index in range(3):
            receiver.part(1, index, 3, bytes(PART))
    assert len(member.take(1)[0]) == 3 * PART
    with pytest.raises(Overloaded):
        client.part(2, 0, 1, b"x")


def test_an_upload_waits_until_an_executed_request_has_freed_its_memory():
    receiver = uploads(MemoryBudget(4 * PART))
    for index in range(3):
        receiver.part(1, index, 3, bytes(PART))
    (_, release), slot = receiver.take(1), receiver.wait_for_slot(2, 3 * PART)
    assert not slot.called
    release()
    assert slot.called


@pytest.mark.parametrize(("upload", "size"), [(1, 1), (2, 0), (2, WIRE_BODY_BYTES_MAX + 1)])
def test_a_turn_is_only_for_a_new_upload_of_a_valid_size(upload, size):
    receiver = uploads()
    receiver.wait_for_slot(1, 1)
    with pytest.raises(BadRequest):
        receiver.wait_for_slot(upload, size)
    with pytest.raises(BadRequest):
        receiver.take(1)
