"""The parts of a listener that the stores of all its users share."""

from __future__ import annotations

from twisted_kv.redis.execution.background import ListenerTasks
from twisted_kv.redis.execution.channels import Channels
from twisted_kv.redis.execution.pages import PageCache
from twisted_kv.redis.execution.sweeper import Sweeper
from twisted_kv.redis.execution.waiters import Waiters


class SharedParts:
    """These parts. They end when ``background`` is closed."""

    def __init__(self, background: ListenerTasks) -> None:
        self.background = background
        self.pages = PageCache()
        self.sweeper = Sweeper(background)
        self.channels = Channels(background)
        self.waiters = Waiters(background)
