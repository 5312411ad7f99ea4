"""Background work waits while a leader with the data of an earlier release raises its feature level."""

from twisted.internet.task import Clock

from tests.replica.test_expiry_clock import FakeGroup, started
from twisted_kv.errors import Overloaded
from twisted_kv.replica.tasks.expiry_clock import CHECK_SECONDS
from twisted_kv.state_machine.feature_level import LEVEL_MIN


class GatedGroup(FakeGroup):
    """Rejects commands below LEVEL_MIN, as ``Replica.submit`` does."""

    def submit(self, command, hold):
        if self.level < LEVEL_MIN:
            raise Overloaded("the group is raising its feature level")
        return super().submit(command, hold)


def test_keys_that_are_due_expire_once_the_level_is_raised():
    group, time = GatedGroup(1), Clock()
    group.level = LEVEL_MIN - 1
    started(group, time)
    time.pump([CHECK_SECONDS] * 4)
    assert group.deadlines == [1]
    group.level = LEVEL_MIN
    time.advance(CHECK_SECONDS)
    assert group.deadlines == []
