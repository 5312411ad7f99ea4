"""A dict in parts contains the same as a single one, and no part becomes large."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.state_machine.keys.key_table import KeyTable
from twisted_kv.state_machine.parted_dict import PARTS, PartedDict, UnchangedRows
from twisted_kv.state_machine.rows import Value
from twisted_kv.state_machine.settings import MACHINE_SETTINGS

KEYS = st.sampled_from(["", "a", "é", "\U0010ffff", *map(str, range(10))])


@pytest.mark.slow
@settings(max_examples=200)
@given(
    st.lists(
        st.tuples(KEYS, st.none() | st.text(max_size=2)) | st.dictionaries(KEYS, st.none() | st.text(max_size=2)),
        max_size=20,
    ),
    st.integers(0, 20),
)
def test_the_content_is_that_of_a_dict(
    steps: list[tuple[str, str | None] | dict[str, Value | None]], split_before: int
) -> None:
    parted, expected = PartedDict(), dict[str, Value]()
    former = parted.parts[0]
    for number, step in enumerate(steps):
        if number == split_before:
            parted.split()
            assert former == expected, "those who still read it find all keys"
        if isinstance(step, dict):
            before = {key: expected[key] for key in expected if key in step}
            assert parted.replace_all(step) == before
            expected = {key: value for key, value in (expected | step).items() if value is not None}
        elif step[1] is not None:
            parted[step[0]] = expected[step[0]] = step[1]
        elif step[0] in expected:
            del parted[step[0]], expected[step[0]]
        assert parted == expected and len(parted) == len(expected) and set(parted) == set(expected)
        assert [(key in parted, parted.get(key)) for key in ("a", "é")] == [
            (key in expected, expected.get(key)) for key in ("a", "é")
        ]


def test_keys_are_freed_in_steps() -> None:
    parted = PartedDict()
    parted.update({str(number): "" for number in range(100)})
    parted.split()
    for left in (60, 20, 0):
        parted.free(40)
        assert len(parted) == left


def test_a_large_shard_is_stored_in_parts_of_similar_size() -> None:
    """So that none of them grows for long."""
    keys = KeyTable()
    for number in range(MACHINE_SETTINGS.large_keys + 1):
        keys.change(f"{number}", "")
        assert len(keys.records.parts) == 1 or number >= MACHINE_SETTINGS.large_keys // 2
    assert (
        len(keys.records.parts) == PARTS and max(map(len, keys.records.parts)) < 2 * MACHINE_SETTINGS.large_keys / PARTS
    )


def test_unchanged_rows_are_read_while_the_table_changes() -> None:
    """In sorted parts; the table may even be split meanwhile."""
    stored = PartedDict()
    stored.update({f"{number}": "value" for number in range(25_000)})
    parts = iter(UnchangedRows(stored, {"7": "new", "25000": None}))
    found = [next(parts)]
    stored.split()
    left = [name for name in stored if name not in found[0] and name != "7"]
    del stored[left[0]]
    stored[left[1]] = "later"
    found += parts
    assert all(list(part) == sorted(part) for part in found) and len(found) == 3
    rows = {name: value for part in found for name, value in part.items()}
    assert rows == {name: value for name, value in stored.items() if name != "7"}
