"""A leader's scheduler sees each user of each connection as a separate caller."""

from types import SimpleNamespace

from twisted.internet.task import Clock

from twisted_kv.common.scheduling.callers import CALLER, Caller
from twisted_kv.replica.handlers.base import HandlerContext
from twisted_kv.replica.handlers.long_poll import LongPolls
from twisted_kv.replica.handlers.rate_limits import RateLimits
from twisted_kv.replica.stats import Stats
from twisted_kv.state_machine.commands import READS, Read
from twisted_kv.state_machine.users import User, Users
from twisted_kv.transport.protocol import KV_READ, KV_SCAN, KV_WAIT, KV_WRITE


def test_the_users_of_a_listener_are_separate_and_the_connections_of_a_user_are_linked():
    machine = SimpleNamespace(users=Users(1, (User("a"), User("b"))))
    context = HandlerContext(1, 1, lambda: None, LongPolls(Clock()), Stats(), lambda: "")
    handlers = dict.fromkeys((KV_READ, KV_SCAN, KV_WAIT, KV_WRITE), lambda _: CALLER.get())
    read, listener, direct = RateLimits(context, machine).wrap(handlers)[KV_READ], Caller(), Caller()

    def caller_of(connection, user):
        return connection.call(read, READS.encode(Read(("key",), f"user:{user}")))

    first, other = caller_of(listener, "a"), caller_of(listener, "b")
    assert caller_of(listener, "a") is first and first.writes.user is not other.writes.user
    assert caller_of(direct, "a") is not first and caller_of(direct, "a").writes.user is first.writes.user
    assert caller_of(listener, "unknown") is listener and listener.call(read, b"malformed") is listener
    for version in range(2, 50):
        machine.users = Users(version, (User("a"), User(f"new{version}")))
        caller_of(listener, f"new{version}")
    assert caller_of(listener, "a") is first and len(listener.by_user) <= 2
