"""ReadIndex rounds (thesis §6.4)."""

from twisted_kv.consensus.read_index import ReadQueue
from twisted_kv.consensus.types import ReadIndex


def test_all_waiting_reads_share_a_round():
    reads = ReadQueue()
    reads.add(1)
    reads.add(2)
    assert reads.start_round(7) and reads.round == 1
    assert not reads.start_round(7), "no read waits any more"
    assert reads.confirm(1) == [ReadIndex(1, 7), ReadIndex(2, 7)]
    assert reads.confirm(1) == []


def test_a_read_is_confirmed_by_its_own_round_or_a_later_one_only():
    reads = ReadQueue()
    reads.add(1)
    reads.start_round(7)
    reads.add(2)
    reads.start_round(8)
    assert reads.confirm(0) == []
    assert reads.confirm(1) == [ReadIndex(1, 7)]
    reads.add(3)
    reads.start_round(9)
    assert reads.confirm(3) == [ReadIndex(2, 8), ReadIndex(3, 9)]
