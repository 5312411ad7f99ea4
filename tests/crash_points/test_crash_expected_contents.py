"""What the files may contain, computed from markers alone."""

import pytest

from tests.crash_points.crash_expected_contents import Data, Log, Model, digest

ENTRIES = [(1, 1, 11), (2, 1, 12), (3, 1, 13)]
SAVE = ["save", (1, 1), None, ENTRIES]


@pytest.fixture
def model():
    return Model()


def pairs(model):
    return model.expected().pairs


def test_a_write_in_flight_may_be_done_or_not(model):
    saved = Log(1, 1, entries=tuple(ENTRIES))
    model.apply(["try", "log", SAVE])
    assert pairs(model) == {(Log(), Data()), (saved, Data())}
    model.apply(["done", "log"])
    assert pairs(model) == {(saved, Data())}


def test_a_refused_write_is_not_done(model):
    model.apply(["try", "log", SAVE])
    model.apply(["refused", "log"])
    assert pairs(model) == {(Log(), Data())}


def test_an_unknown_outcome_is_decided_by_the_next_opening(model):
    model.apply(["try", "log", SAVE])
    model.apply(["unknown", "log"])
    assert len(pairs(model)) == 2
    model.apply(["opened", digest(Log()), digest(Data())])
    assert pairs(model) == {(Log(), Data())}


def test_the_write_of_a_killed_process_may_be_done_or_not(model):
    model.apply(["try", "data", ["commit", 2, 1, False, []]])
    model.apply(["opened", 0, 0])
    model.apply(["try", "log", SAVE])
    assert len({data for _, data in pairs(model)}) == 2


def test_cuts_trims_and_resets():
    log = Log().after(SAVE)
    assert log.after(["save", None, 2, [(2, 2, 22)]]).entries == ((1, 1, 11), (2, 2, 22))
    assert log.after(["trim", 2, 1]) == Log(1, 1, (2, 1), ((3, 1, 13),))
    assert log.after(["trim", 2, 1]).after(["trim", 1, 1]).boundary == (2, 1)
    assert log.after(["reset", 9, 2]) == Log(1, 1, (9, 2))
    assert log.after(["bind", {"b": "2"}]).after(["bind", {"a": "1"}]).identity == (("a", "1"), ("b", "2"))


def test_an_opened_log_is_repaired_to_match_the_data():
    log = Log().after(SAVE)
    assert log.repaired(Data(2, 1)) == log
    assert log.repaired(Data(2, 2)) == Log(1, 1, (2, 2))
    assert log.repaired(Data(9, 1)) == Log(1, 1, (9, 1))


def test_a_checkpoint_is_its_steps_in_order():
    first, second = (0, 1, "key", "a"), (0, 1, "key", "b")
    data = Data().after(["commit", 1, 1, False, [["write", [[first, 1], [second, 2]]]]])
    assert data == Data(1, 1, ((first, 1), (second, 2)))
    dropped = data.after(["commit", 2, 1, False, [["drop", 0, 1], ["write", [[first, 3]]]]])
    assert dropped.rows == ((first, 3),)
    assert data.after(["commit", 2, 1, True, [["write", [[second, None]]]]]).rows == ()


def test_acknowledged_entries_must_exist_until_they_are_overwritten(model):
    model.apply(["voted", 3, 2])
    model.apply(["acked", ENTRIES])
    model.apply(["overwritten", 3])
    expected = model.expected()
    assert (expected.vote, expected.acked) == ((3, 2), tuple(ENTRIES[:2]))


def test_submitted_and_answered_commands(model):
    for command in (b"a", b"b", b"c"):
        model.apply(["submitted", command])
    model.apply(["answered", 1])
    model.apply(["withdrawn", 1])
    assert (model.expected().answered, model.expected().submitted, model.commands) == (1, 2, [b"a", b"b"])
