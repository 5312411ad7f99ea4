"""After large deletions, an idle group writes a checkpoint, and gives memory and disk space back."""

import os

import pytest

from twisted_kv.common.constants import KIB, MIB
from twisted_kv.replica.log import space_reclaimer
from twisted_kv.replica.log.checkpoints import Checkpoints
from twisted_kv.state_machine.commands import Operation, Write
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.transactions import TRANSACTIONS, Step, Transaction

TAG = "{a}"
KEYS, VALUE = 40, "v" * 50 * KIB

RECLAIMING = pytest.mark.knobs(reclaimed_bytes_min=100 * KIB)


@pytest.fixture
def trims(monkeypatch):
    """Return a list that grows whenever memory is given back."""
    calls = []
    monkeypatch.setattr(space_reclaimer, "return_free_memory", lambda: calls.append(None))
    return calls


def execute(group, *steps):
    group.sequence += 1
    session, encoded = group.sessions[shard_of(TAG, 4)], TRANSACTIONS.encode(Transaction((), steps))
    group.submit(Write((Operation("t", TAG, encoded, session, group.sequence, group.sequence),)))


def filled(make_group, size=3, ttl_ms=0, log_bytes_max=MIB // 2):
    group = make_group(size=size, log_bytes_max=log_bytes_max)
    group.initialize(0)
    for first in range(0, KEYS, 10):
        execute(group, *[Step("p", f"{TAG}{number:02}", VALUE, None, ttl_ms) for number in range(first, first + 10)])
    group.advance(1)
    return group


def delete(group, count):
    execute(group, Step("d", f"{TAG}00", end=f"{TAG}{count:02}"))


def file_sizes(group, name):
    return [os.path.getsize(group.path / str(node) / f"{name}.sqlite3") for node in group.peers]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["command", "expiry"])
@RECLAIMING
def test_both_files_of_each_member_shrink(make_group, trims, way):
    group = filled(make_group, ttl_ms=5000 if way == "expiry" else 0)
    assert min(file_sizes(group, "data")) > 1.4 * MIB and not trims
    if way == "command":
        delete(group, KEYS)
    group.advance(10)
    assert max(file_sizes(group, "data")) < 300 * KIB and max(file_sizes(group, "log")) < 100 * KIB
    assert len(trims) == 3, "once for each member"
    group.put(1)
    group.stop(1)
    group.start(1)
    group.advance(2)
    assert len(group.digests()) == 1 and not group.failures


@RECLAIMING
def test_a_small_part_is_not_worth_it_but_small_parts_add_up(make_group, trims):
    group = filled(make_group, size=1)
    delete(group, 6)
    group.advance(4)
    assert not trims
    delete(group, 12)
    group.advance(4)
    assert len(trims) == 1 and file_sizes(group, "data")[0] < 1.7 * MIB
    assert group.members[1].parts.directory.log.restore().entries, "a snapshot would cost a follower more than the log"


@RECLAIMING
def test_a_start_continues_what_was_interrupted(make_group, trims, monkeypatch):
    """Or what an older release has never done."""
    group = filled(make_group, size=1)
    with monkeypatch.context() as patch:
        patch.setattr(Checkpoints, "busy", True)
        delete(group, KEYS)
        execute(group, Step("p", TAG, "v" * MIB), Step("d", TAG))
        group.stop(1)
    assert min(file_sizes(group, "data")) > 1.4 * MIB
    group.start(1)
    group.advance(5)
    assert max(file_sizes(group, "data")) < 300 * KIB


@RECLAIMING
def test_a_member_that_never_writes_checkpoints_gives_only_memory_back(make_group, trims):
    group = filled(make_group, size=1, log_bytes_max=-1)
    delete(group, KEYS)
    group.advance(5)
    assert len(trims) == 1 and group.members[1].parts.directory.data.position() == (0, 0)
