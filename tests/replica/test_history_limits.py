"""The histories of a member stay within their limit at every moment."""

import pytest
from twisted.internet.task import Clock

from tests.replica.member_group import CONFIGURATION, GID
from tests.support.handler_context import context_of
from twisted_kv.common.constants import KIB, MIB
from twisted_kv.replica.handlers import history_limits
from twisted_kv.replica.handlers.history_limits import CHECK_SECONDS, HistoryLimits, HistoryTrimmer
from twisted_kv.replica.handlers.watch_handlers import WatchHandlers
from twisted_kv.state_machine.commands import GROUP_COMMANDS, Configure, KeepHistory, Open, Operation, Write
from twisted_kv.state_machine.group.shard_group import GroupMachine
from twisted_kv.state_machine.key_shards import shard_of
from twisted_kv.state_machine.keys.history import ChangedKey, History
from twisted_kv.state_machine.slices import finish

LIMIT = 16 * MIB
ALL_MAX = LIMIT + history_limits.COMMON_BYTES_MAX + history_limits.CHECK_BYTES


class Shards:
    def __init__(self, count):
        self.clock = Clock()
        self.histories = {shard: History() for shard in range(count)}
        self.trimmer = HistoryTrimmer(lambda: self.histories, finish, self.clock, HistoryLimits(10, LIMIT))
        for history in self.histories.values():
            history.on_growth = self.trimmer.on_growth
            history.start(0)

    def delete(self, shard, value):
        history = self.histories[shard]
        history.add(history.last + 1, (ChangedKey("k", None, 0, value, 0),))
        self.trimmer.check_soon()

    def wait(self, seconds):
        self.clock.pump([CHECK_SECONDS] * int(seconds / CHECK_SECONDS))

    @property
    def bytes(self):
        return sum(history.bytes for history in self.histories.values())


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(1, MIB), (128, 100 * KIB), (128, 2 * MIB), (1024, 100 * KIB)])
def test_the_limit_holds_before_any_timer_however_many_shards_are_watched(count, size):
    shards, value = Shards(count), bytes(size)
    for number in range(100 * MIB // size):
        shards.delete(number % count, value)
        assert shards.histories[number % count], "the newest change has not been read yet"
        assert number % 8 or shards.bytes <= ALL_MAX + 2 * size
    assert shards.bytes > LIMIT / 2, "what fits is kept"


def test_one_revision_of_any_size_stays_until_its_readers_can_begin():
    shards = Shards(2)
    shards.delete(0, bytes(3 * LIMIT))
    shards.wait(CHECK_SECONDS)
    for _ in range(4):
        shards.delete(0, bytes(MIB))
    assert shards.histories[0].beginning == 0
    shards.wait(CHECK_SECONDS)
    assert shards.bytes <= ALL_MAX


def test_the_last_revisions_of_many_shards_do_not_stay_for_ever():
    """A deletion of all keys leaves one in each shard, with all values."""
    shards, value = Shards(128), bytes(100 * KIB)
    for shard in range(128):
        shards.delete(shard, value)
    assert shards.bytes > 12 * MIB
    shards.wait(12)
    assert shards.bytes == 0


def test_a_single_shard_keeps_its_common_part_at_any_age():
    shards, value = Shards(1), bytes(100 * KIB)
    for _ in range(100):
        shards.delete(0, value)
    shards.wait(12)
    assert 3.8 * MIB < shards.bytes <= 4 * MIB


def test_a_server_limits_the_history_within_one_command():
    """Each small append records the whole value."""
    machine, clock = GroupMachine(GID), Clock()
    WatchHandlers(context_of(lambda: None, clock), machine, limits=HistoryLimits(10, LIMIT))
    appends = [Operation("a", "k", "v" * MIB if number == 1 else "v", 1, number, 1) for number in range(1, 40)]
    shards = (shard_of("k", 4),)
    commands = [
        Configure("C", CONFIGURATION, True),
        Open(shards, bytes(16)),
        KeepHistory(shards),
        Write(tuple(appends)),
    ]
    for index, command in enumerate(commands, 1):
        machine.apply(index, GROUP_COMMANDS.encode(command))
    assert LIMIT / 2 < machine.status().history_bytes < ALL_MAX
