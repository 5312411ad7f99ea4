"""The timer that makes a leader turn to its trailing voters."""

import pytest
from twisted.internet.task import Clock

from twisted_kv.replica.log.late_answers import LATE_SECONDS_MIN, LateAnswers


def pass_time(clock, seconds):
    clock.pump([1e-4] * round(seconds / 1e-4))


@pytest.mark.parametrize("usual", [0.0005, 0.01])
def test_only_an_answer_that_takes_much_longer_than_usual_is_late(usual):
    clock, late = Clock(), []
    answers = LateAnswers(clock, lambda: late.append(clock.seconds()))
    for number in range(1, 40):
        if number == 5:
            late.clear()  # the usual time was unknown
        answers.update(number)
        pass_time(clock, usual * (1 + number % 2 / 5))
        answers.update(0)
    pass_time(clock, 0.1)
    assert not late and not clock.getDelayedCalls()
    began = clock.seconds()
    answers.update(99)
    pass_time(clock, 0.1)
    assert len(late) == 1 and late[0] - began < max(LATE_SECONDS_MIN, 2 * usual) + 0.0005
