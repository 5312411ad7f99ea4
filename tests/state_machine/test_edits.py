"""An edit gives the new value, applies to no other value than its old one, and cannot blow a value up."""

import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.simulation.checkers import independent_rules
from twisted_kv.state_machine.commands import Done, Operation
from twisted_kv.state_machine.edits import EDITED_BYTES_MAX, make_edit
from twisted_kv.state_machine.keys.permissions import keys_read
from twisted_kv.state_machine.keys.transaction_checks import check_request
from twisted_kv.state_machine.operations import EDIT, edit

VALUES = st.builds(bytes.__mul__, st.binary(max_size=30), st.sampled_from([1, 20, 1000]))


@pytest.mark.slow
@given(VALUES, VALUES, st.integers(0, 60), st.binary(max_size=2))
def test_edits_and_damaged_ones_follow_the_independent_rule(old: bytes, new: bytes, place: int, damage: bytes) -> None:
    made = make_edit(old, new)
    assert edit(old, made, EDITED_BYTES_MAX) == (new, Done())
    damaged = made[:place] + damage + made[place + 1 :]
    for value, argument in ((old, made), (old, damaged), (new, made), (None, made), ("text", made), (old, "text")):
        (result, outcome), expected = (
            edit(value, argument, 1000),
            independent_rules.execute(value, EDIT, argument, 1000),
        )
        assert (result, getattr(outcome, "error", "")) == (expected[0], getattr(expected[1], "error", ""))


def test_an_edit_adds_at_most_its_own_size() -> None:
    made = make_edit(b"old", b"")[:16] + zlib.compress(bytes(1000), wbits=-15)
    assert edit(b"old", made, 10_000)[1].error == "Conflict"
    assert edit(b"old", made.ljust(997), 10_000)[0] == bytes(1000)


def test_an_edit_needs_the_right_to_read() -> None:
    operation = Operation(EDIT, "k", b"", 1, 1, 1)
    assert check_request(operation, 10) is None
    assert keys_read(operation) == ["k"]
