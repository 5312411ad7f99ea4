"""Consensus cores as hashable values, and exchanging names in them."""

from collections import deque
from random import Random

import pytest

from twisted_kv.consensus.raft.messages import VoteRequest
from twisted_kv.consensus.raft.node import RaftNode
from twisted_kv.consensus.raft.roles import Candidate
from twisted_kv.consensus.types import Restored
from twisted_kv.simulation.cores.model_checker.freeze import LARGEST_RANDOM, freeze, rename, thaw

pytestmark = pytest.mark.pure

VOTERS = frozenset({1, 2, 3})


def candidate() -> RaftNode:
    core = RaftNode(1, VOTERS, Restored(), LARGEST_RANDOM)
    for _ in range(16):
        core.tick()
    return core


def test_a_thawed_core_is_equal_and_independent() -> None:
    frozen = freeze(candidate(), {})
    hash(frozen)
    core = thaw(frozen)
    assert freeze(core, {}) == frozen
    assert core.status() == candidate().status()
    core.ready()
    assert freeze(core, {}) != frozen
    assert freeze(thaw(frozen), {}) == frozen


def test_mutable_objects_are_copied() -> None:
    value = {"b": [1, (2, [3])], "a": deque([{4, 5}])}
    other = thaw(freeze(value, {}))
    assert other == value
    other["b"][1][1].append(6)
    assert value == {"b": [1, (2, [3])], "a": deque([{4, 5}])}
    assert freeze((1, (2, "x")), {}) == (1, (2, "x"))


def test_a_neutral_table_changes_what_is_stored() -> None:
    role = Candidate({1})
    assert thaw(freeze(role, {Candidate: {"granted": lambda granted: {9}}})).granted == {9}
    assert freeze([role], {Candidate: lambda role: "one"}) == (list, ("one",))


def test_objects_that_cannot_be_converted_are_refused() -> None:
    with pytest.raises(TypeError, match="cannot be converted"):
        freeze([iter([])], {})
    odd = Attributes()
    freeze(odd, {})
    odd.more = 1  # type: ignore[attr-defined]
    with pytest.raises(TypeError, match="have different attributes"):
        freeze(odd, {})


class Attributes:
    def __init__(self) -> None:
        self.one = 1


def test_node_ids_are_exchanged_in_the_given_fields_only() -> None:
    fields = frozenset({"sender", "to", "granted", "others"})
    swap = {1: 2, 2: 1}
    assert rename(VoteRequest(1, 3, 1, 2, 2, False), swap, {}, fields) == VoteRequest(2, 3, 1, 2, 2, False)
    assert thaw(rename(freeze(Candidate({1, 3}), {}), swap, {}, fields)).granted == {2, 3}
    assert rename(b"1", swap, {b"1": b"2"}, fields) == b"2"
    assert rename(freeze({1: [b"1"]}, {}), swap, {b"1": b"2"}, fields) == freeze({1: [b"2"]}, {})


def test_references_to_one_object_stay_equal() -> None:
    message = VoteRequest(1, 3, 1, 2, 2, False)
    one, other = rename((message, message), {1: 2}, {}, frozenset({"sender"}))
    assert one is other and one.sender == 2


def test_the_random_numbers_lead_to_the_longest_timeout() -> None:
    assert (
        isinstance(LARGEST_RANDOM, Random)
        and int(LARGEST_RANDOM.random() * 8) == 7
        and LARGEST_RANDOM.getrandbits(4) == 15
    )
