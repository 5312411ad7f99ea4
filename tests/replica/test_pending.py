"""Commands and reads that wait for their result."""

from twisted_kv.consensus.types import Ticket
from twisted_kv.replica.log.pending import (
    LeadershipLost,
    PendingCommands,
    PendingReads,
    ReadAbandoned,
)


def test_a_cancelled_command_is_removed():
    pending = PendingCommands()
    waiting = pending.add(Ticket(1, 1, 0))
    waiting.addErrback(lambda _: None)
    waiting.cancel()
    assert len(pending) == 0
    pending.settle(1, 1, ["unused"])


def test_abandon_reports_the_new_leader():
    pending = PendingCommands()
    seen = []
    pending.add(Ticket(1, 1, 0)).addErrback(seen.append)
    pending.abandon(2)
    assert seen[0].check(LeadershipLost)
    assert seen[0].value.leader == 2


def test_reads_are_ready_in_order_of_index():
    reads = PendingReads()
    for token, index in ((1, 5), (2, 3)):
        reads.add(token, f"q{token}")
        reads.confirm(token, index)
    assert [query for query, _ in reads.take_ready(4)] == ["q2"]
    assert [query for query, _ in reads.take_ready(5)] == ["q1"]


def test_a_confirmed_read_survives_a_loss_of_leadership():
    """Its result is at least as new as its index, also under another leader."""
    reads = PendingReads()
    kept = reads.add(1, "q")
    reads.confirm(1, 3)
    reads.abandon(0)
    assert [done for _, done in reads.take_ready(3)] == [kept]


def test_confirmed_reads_are_cancelled_without_a_search():
    """Thousands may reach their timeout in the same turn, if a follower lags behind."""

    class Index(int):
        compared = 0

        def __lt__(self, other):
            Index.compared += 1
            return int(self) < int(other)

    reads, count = PendingReads(), 500
    waiting = [reads.add(token, "q") for token in range(count)]
    for token, done in enumerate(waiting):
        done.addErrback(lambda _: None)
        reads.confirm(token, Index(count - token))
    Index.compared = 0
    for done in waiting[1:]:
        done.cancel()
    assert len(reads) == 1
    assert Index.compared < 20 * count
    assert [done for _, done in reads.take_ready(count)] == waiting[:1]
    assert len(reads) == 0


def test_fail_all_ends_confirmed_and_unconfirmed_reads():
    """A replica that stops or hangs cannot answer them."""
    reads = PendingReads()
    seen = []
    waiting = [reads.add(token, "q") for token in (1, 2, 3)]
    for done in waiting:
        done.addErrback(seen.append)
    reads.confirm(1, 3)
    reads.confirm(3, 3)
    waiting[2].cancel()
    reads.fail_all()
    assert [failure.check(ReadAbandoned) for failure in seen[1:]] == [ReadAbandoned, ReadAbandoned]
    assert len(reads) == 0
    assert not reads.take_ready(9)


def test_the_failure_of_a_call_may_cancel_another_one():
    commands, reads = PendingCommands(), PendingReads()
    for calls, add in (
        (commands, lambda place: commands.add(Ticket(1, place, 0))),
        (reads, lambda place: reads.add(place, "q")),
    ):
        first, second = add(1), add(2)
        second.addErrback(lambda _: None)
        first.addErrback(lambda _, other=second: other.cancel())
        calls.abandon(0)
        assert first.called and second.called
