"""The report of a run."""

import pytest

from twisted_kv.simulation.checkers.checkers import EQUAL_DIGESTS, ONE_LEADER, Violation
from twisted_kv.simulation.runner.reports import CHECKER, EVENT_LINES_MAX, RUN, Report, shorten_events
from twisted_kv.simulation.world.world import Event


def event(at, actor, what, **facts):
    return Event(at, actor, what, tuple(facts.items()))


def report(violations=(), void="", story=()):
    return Report(7, "calm", violations, story, "d", {"calls": 3.0}, {}, void)


def test_the_report_begins_with_the_verdict():
    """A run with too little load is void, not ok."""
    assert str(report()) == "seed 7, plan calm: ok (calls 3)"
    assert str(report(void="2 writes")) == "seed 7, plan calm: void: 2 writes"
    assert report(void="2 writes").verdict == "void"
    assert report((Violation(EQUAL_DIGESTS, "x"),)).verdict == "VIOLATION"


def test_a_violation_is_shown_with_events_and_the_command_that_repeats_it():
    text = str(report((Violation(EQUAL_DIGESTS, "a and b differ"),), story=("it was night",)))
    assert "seed 7, plan calm: VIOLATION\n" in text
    assert "  equal digests: a and b differ\n" in text
    assert "    it was night\n" in text
    assert text.endswith("  replay: twisted-kv simulate --seed 7 --plan calm --trace")


def test_the_end_of_a_long_traceback_is_shown():
    lines = str(report((Violation(EQUAL_DIGESTS, "\n".join(f"line {n}" for n in range(100))),))).split("\n")
    assert len(lines) < 20
    assert "line 99" in lines[-3]
    assert "87 lines" in str(lines)


def test_the_first_violations_of_each_checker_are_shown():
    violations = (*(Violation(EQUAL_DIGESTS, f"finding {n}") for n in range(20)), Violation(ONE_LEADER, "two"))
    lines = str(report(violations)).split("\n")
    assert lines[1:4] == [f"  equal digests: finding {n}" for n in range(3)]
    assert lines[4] == "  equal digests: … 17 more"
    assert "two" in lines[5]


STORY = [
    event(0.0, RUN, "begins", plan="calm"),
    event(0.1, "g100-1", "Standing: leader in term 1, leader 1"),
    event(0.2, "g101-1", "Standing: leader in term 1, leader 1"),
    event(1.0, RUN, "faults begin"),
    event(1.1, "nemesis", "crash"),
    event(1.1, "g101-1", "is killed"),
    event(1.2, "nemesis", "crash"),
    event(1.2, "g100-2", "is killed"),
    event(1.3, "nemesis", "storm"),
    *(event(2.0 + n / 10, "g100-1", "Saves finish again") for n in range(5)),
]


def test_events_of_named_members_are_shown_by_phase():
    lines = shorten_events(STORY, [Violation(ONE_LEADER, "g100-1 and g100-2 both")])
    assert lines == [
        "── 0.000 s: begins plan=calm",
        "    0.100 g100-1    Standing: leader in term 1, leader 1",
        "── 1.000 s: faults begin",
        "    1.200 nemesis   crash",
        "    1.200 g100-2    is killed",
        "    1.300 nemesis   storm",
        "    2.000 g100-1    Saves finish again (×5, until 2.400)",
    ]


def test_the_members_of_a_named_group_are_included():
    assert "g101-1" in "".join(shorten_events(STORY, [Violation(ONE_LEADER, "group 101 has two leaders")]))
    assert "g100" not in "".join(shorten_events(STORY, [Violation(ONE_LEADER, "group 101 has two leaders")]))
    all_events = "".join(shorten_events(STORY, [Violation(EQUAL_DIGESTS, "key is not linearizable")]))
    assert "g100-1" in all_events and "g101-1" in all_events
    controllers = [event(0.0, "ctl-2", "boots"), event(0.0, "g100-1", "boots")]
    assert shorten_events(controllers, [Violation(EQUAL_DIGESTS, "members of group 0 differ")]) == [
        "    0.000 ctl-2     boots"
    ]


def test_earlier_phases_are_shortened():
    story = [event(0.0, RUN, "begins"), *(event(n, "g100-1", f"did {n}") for n in range(500))]
    story += [event(600.0, RUN, "faults end"), event(601.0, "g100-1", "the end")]
    lines = shorten_events(story, [])
    assert len(lines) <= EVENT_LINES_MAX
    assert lines[0].endswith("begins")
    assert "more" in lines[1]
    assert lines[-1].endswith("the end")


def test_the_events_before_the_first_violation_are_shown():
    story = [event(0.0, RUN, "begins"), *(event(1 + n, "g100-1", f"did {n}") for n in range(200))]
    story.insert(100, event(99.5, CHECKER, "finds: equal digests"))
    story += [event(300.0, RUN, "faults end"), *(event(301 + n, "g100-1", f"came {n}") for n in range(200))]
    lines = shorten_events(story, [Violation(EQUAL_DIGESTS, "g100-1 and g100-2 differ")])
    assert len(lines) <= EVENT_LINES_MAX
    place = next(number for number, line in enumerate(lines) if "finds: equal digests" in line)
    assert "did 98" in lines[place - 1]
    assert place > EVENT_LINES_MAX // 2
    assert "came 199" in lines[-1]


@pytest.mark.parametrize("found_in", [None, 0, 3, 20, 49])
def test_the_number_of_lines_is_limited_with_many_phases(found_in):
    story = []
    for phase in range(50):
        story.append(event(phase, RUN, f"phase {phase}"))
        story += [event(phase + 0.1, "g100-1", f"step {phase}.{step}") for step in range(phase % 12)]
        if phase == found_in:
            story.append(event(phase + 0.5, CHECKER, "found it"))
    lines = shorten_events(story, [Violation(ONE_LEADER, "g100-1")])
    assert len(lines) <= EVENT_LINES_MAX
    assert any(f"phase {49 if found_in is None else found_in}" in line for line in lines)
    assert (found_in is None) or any("found it" in line for line in lines)
    assert any("more phases" in line for line in lines)
