"""Updating the configuration after groups have changed their endpoints."""

from types import SimpleNamespace

from twisted.internet.defer import CancelledError, ensureDeferred, fail, succeed
from twisted.internet.task import Clock

from twisted_kv.errors import Unavailable
from twisted_kv.simulation.cluster.cluster import CHECK_SECONDS, UNKNOWN_IDENTITY, update_addresses


class Clerk:
    """An administrator whose first change fails."""

    def __init__(self):
        self.groups = {100: ("old",), 101: ("there",)}
        self.asked = []

    def query(self, num, timeout):
        return succeed(SimpleNamespace(groups=self.groups))

    def readdress(self, gid, endpoints, disclaimed, timeout):
        self.asked.append((gid, disclaimed))
        if len(self.asked) == 1:
            return fail(Unavailable("not yet"))
        self.groups[gid] = endpoints
        return succeed(None)


def test_groups_are_readdressed_until_the_configuration_is_right():
    clock, clerk = Clock(), Clerk()
    running = ensureDeferred(update_addresses(clerk, clock, [100, 101, 102], {100: ("new",), 101: ("there",)}.get))
    clock.pump([CHECK_SECONDS] * 5)
    assert clerk.asked == [(100, UNKNOWN_IDENTITY), (100, "")]
    assert clerk.groups[100] == ("new",)
    running.addErrback(lambda failure: failure.trap(CancelledError))
    running.cancel()
