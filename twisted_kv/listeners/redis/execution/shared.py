"""The parts of a listener that the stores of all its users share."""

from collections.abc import Callable, Sequence

from twisted_kv.listeners.redis.execution.background import ListenerTasks
from twisted_kv.listeners.redis.execution.caches import KEY_BYTES_MAX, PAGE_BYTES_MAX, KeyState, SizedCache
from twisted_kv.listeners.redis.execution.channels import Channels
from twisted_kv.listeners.redis.execution.group_clock import GroupClock
from twisted_kv.listeners.redis.execution.returned_pops import ReturnedPops
from twisted_kv.listeners.redis.execution.sweeper import Sweeper
from twisted_kv.listeners.redis.execution.waiters import Waiters
from twisted_kv.listeners.redis.settings import REDIS_SETTINGS, RedisSettings
from twisted_kv.state_machine.commands import Outcome, Read
from twisted_kv.state_machine.redis_values.tree import TreeNode


class SharedParts:
    """The parts that all connections of a listener share. They end when ``background`` is closed.

    Args:
        group_clock: the source of ``background.now``, if that does not simply follow one clock.

    Attributes:
        read_at_once: the method of that name of the replica in this process (replica/member), if there is one.
        stamp: returns that replica's stamp, which later writes must carry (transport/stamps).
    """

    def __init__(
        self, background: ListenerTasks, group_clock: GroupClock | None = None, settings: RedisSettings = REDIS_SETTINGS
    ) -> None:
        self.settings = settings
        self.background = background
        self.group_clock = group_clock or GroupClock(background.now, background.now)
        self.stamp: Callable[[], int] = int
        self.read_at_once: Callable[[Read], Sequence[Outcome] | None] = lambda query: None
        self.pages = SizedCache[TreeNode](PAGE_BYTES_MAX)  # a user reaches a page only through its key
        self.keys = SizedCache[KeyState](KEY_BYTES_MAX)
        self.sweeper = Sweeper(background, settings)
        self.channels = Channels(background, settings)
        self.waiters = Waiters(background)
        self.returned_pops = ReturnedPops(background)
