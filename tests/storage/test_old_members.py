"""The record of the members is made from the facts and the row of earlier releases."""

import hashlib
from contextlib import closing

import msgspec
import pytest

from twisted_kv.consensus.types import Entry, HardState, Ready
from twisted_kv.state_machine.members import REMOVED_FACT, GroupMember, formed_members, read_membership
from twisted_kv.storage.directory import open_directory
from twisted_kv.storage.migrations.old_members import convert_members, has_old_members

FACTS = {"node": "2", "incarnation": "b", "consensus": "paxos", "voters": "1=a,2=b,3=c", "formed": "yes"}
IDENTITY = hashlib.sha256(b"1=a,2=b,3=c").hexdigest()[:32]
FOUNDED = formed_members({1: "a", 2: "b", 3: "c"}, {})
LEARNING = FOUNDED.with_learner(GroupMember(4, "d", "e4"))
GROWN = LEARNING.with_voter(4)


def text(members):
    return msgspec.json.encode(members).decode()


@pytest.fixture
def log(tmp_path):
    with closing(open_directory(str(tmp_path), synchronous="OFF", ballast_bytes=0)) as directory:
        directory.log.save(Ready(hard_state=HardState(2001, 9), entries=tuple(Entry(n, 1001) for n in range(1, 10))))
        yield directory.log


def convert(log, applied=None, **facts):
    log.bind(FACTS | facts)
    assert has_old_members(log.identity())
    convert_members(log, applied and text(applied), (7, 1001))
    assert not has_old_members(log.identity())
    return read_membership(log.identity())


@pytest.mark.parametrize(
    ("entered", "applied", "members", "start"),
    [
        (None, None, FOUNDED, (0, 0)),
        (None, LEARNING, LEARNING, (0, 0)),
        (GROWN, LEARNING, GROWN, (8, 1001)),
    ],
)
def test_the_later_of_both_copies_counts(log, entered, applied, members, start):
    """The group keeps the identity with which it has claimed its gid."""
    facts = {"members": text(entered), "epoch_start": "8.1001", "previous_start": "0.0"} if entered else {}
    found = convert(log, applied, **facts)
    assert found.members == msgspec.structs.replace(members, identity=IDENTITY)
    assert (found.start, found.previous_start) == (start, (0, 0))
    assert len(log.restore().entries) == 9 and REMOVED_FACT not in log.identity()


def test_an_epoch_that_only_the_data_file_has_is_entered(log):
    """A checkpoint could contain the change, and the power fail before the log had the epoch."""
    found = convert(log, GROWN)
    assert (found.members.epoch, found.start) == (1, (7, 1001))
    assert (log.restore().entries[-1].index, log.restore().hard_state) == (7, HardState(2001, 7))


def test_a_recovered_group_keeps_its_identity(log):
    recovered = FOUNDED.recovered(GroupMember(2, "new", ""), "recovered")
    assert convert(log, None, members=text(recovered), epoch_start="9.3002", incarnation="new").members == recovered


@pytest.mark.parametrize(
    ("facts", "removed"),
    [
        ({"incarnation": "copy"}, None),
        ({"members": text(FOUNDED.without(2))}, "yes"),
        ({"members": text(FOUNDED.with_new_directory(2, "newer"))}, "yes"),
        ({"members": text(FOUNDED.without(2)), "left": "yes"}, "known"),
    ],
)
def test_a_copy_waits_for_its_vote_and_a_removed_server_does_not(log, facts, removed):
    convert(log, **facts)
    assert log.identity().get(REMOVED_FACT) == removed
