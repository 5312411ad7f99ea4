"""The table that decides whether a server must stop: every situation at every moment."""

import pytest
from msgspec.structs import replace

from twisted_kv.replica.membership import fencing
from twisted_kv.replica.membership.fencing import Evidence, Moment, StopReason, must_stop, refusal_of
from twisted_kv.state_machine.members import GroupMember, Membership, formed_members
from twisted_kv.transport.peer_messages import Hello

FIRST = formed_members({1: "a", 2: "b", 3: "c"}, {}, "first")
GROWN = FIRST.with_learner(GroupMember(4, "d", "e4")).with_voter(4)
UNRELATED = formed_members({1: "x", 2: "y", 3: "z"}, {}, "unrelated")
RECOVERED = FIRST.recovered(GroupMember(1, "a", ""), "recovered")
OTHER_RECOVERY = FIRST.recovered(GroupMember(2, "b", ""), "rival")
OWN = Hello("controller", 0, 1, "a", "raft", "member", started_at=1.0)
AT_STARTS = (Moment.RECOVERED_FIRST_START, Moment.RECOVERED_START)


def answers(**records):
    """Return the answers of the servers at e2, e3 and so on, which have these records."""
    return {
        at: replace(OWN, node=int(at[1]), incarnation=at, membership=members and Membership(members))
        for at, members in records.items()
    }


SITUATIONS = {
    "healthy": (FIRST, answers(e2=FIRST, e3=FIRST), {}),
    "nobody answers": (RECOVERED, {}, {}),
    "records are withheld": (RECOVERED, answers(e2=None, e3=None), {}),
    "it reaches itself": (FIRST, {"e1": OWN}, {}),
    "a copy runs": (
        FIRST,
        {"e1": replace(OWN, started_at=2.0)},
        {Moment.OWN_ADDRESS: StopReason(fencing.COPIED.format("e1"))},
    ),
    "recovered without it": (
        FIRST,
        answers(e2=OTHER_RECOVERY),
        {
            Moment.RUNNING: StopReason(fencing.EXCLUDED, {"excluded": "rival"}),
            Moment.NODE: StopReason(fencing.GROWN.format("e2"), {"grown": "e2"}),
        },
    ),
    "a later epoch": (FIRST, answers(e2=GROWN), {Moment.NODE: StopReason(fencing.GROWN.format("e2"), {"grown": "e2"})}),
    "an unrelated minority": (FIRST, answers(e2=UNRELATED, e3=FIRST), {}),
    "unrelated servers that are no voters": (FIRST, answers(e2=UNRELATED, e4=UNRELATED), {}),
    "an unrelated majority": (
        FIRST,
        answers(e2=UNRELATED, e3=UNRELATED),
        {Moment.PEERS: StopReason(fencing.OTHER_GROUP)},
    ),
    "a lost minority": (RECOVERED, answers(e2=FIRST), {}),
    "a lost majority": (
        RECOVERED,
        answers(e2=FIRST, e3=FIRST),
        {Moment.RECOVERED_FIRST_START: StopReason(fencing.NOT_LOST.format("2, 3"), {"refused": "recovered"})},
    ),
    "recovered twice": (
        RECOVERED,
        answers(e2=OTHER_RECOVERY),
        dict.fromkeys(AT_STARTS, StopReason(fencing.OTHER_RECOVERY.format("e2"))),
    ),
}


@pytest.mark.parametrize("situation", SITUATIONS)
def test_a_server_stops_only_at_the_moments_of_its_rule(situation):
    members, heard, expected = SITUATIONS[situation]
    moments = [moment for moment in Moment if members is RECOVERED or moment not in AT_STARTS]
    found = {moment: must_stop(moment, Evidence(OWN, members, heard)) for moment in moments}
    assert {moment: each for moment, each in found.items() if each} == expected


@pytest.mark.parametrize(
    ("facts", "is_node", "expected"),
    [
        ({}, True, None),
        ({"outdated": "12"}, False, fencing.OUTDATED.format(12)),
        ({"excluded": "later"}, False, fencing.EXCLUDED),
        ({"excluded": ""}, False, None),
        ({"refused": "own"}, False, fencing.REFUSED_BEFORE),
        ({"refused": "an earlier recovery"}, False, None),
        ({"grown": "e2"}, True, fencing.GROWN.format("e2")),
        ({"grown": "e2"}, False, None),
    ],
)
def test_stored_facts_refuse_a_start(facts, is_node, expected):
    assert refusal_of(facts, "own", is_node) == expected
