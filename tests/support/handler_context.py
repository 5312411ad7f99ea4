"""The context of request handlers, for tests that run them without a member."""

from twisted.internet.task import Clock

from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.replica.stats import Stats


def context_of(
    replica, clock=None, *, node=1, gid=7, long_polls=None, stats=None, cluster=lambda: "ours", settings=MEMBER_SETTINGS
):
    """Return a context. ``replica`` is a function that returns the replica."""
    if long_polls is None:
        long_polls = LongPolls(clock or Clock())
    return HandlerContext(node, gid, replica, long_polls, stats or Stats(), cluster, settings=settings)
