"""The installed Twisted has every private name that the package uses, so no fallback is taken."""

import ast
import inspect
import re
import sys

import pytest
from twisted.internet import abstract, asyncioreactor, base, defer, endpoints, posixbase
from twisted.logger import LogBeginner
from twisted.protocols import tls

from twisted_kv.common.scheduling import twisted_internals

OWNERS = {
    defer: ("_DEFERRED_SUBCLASSES", "_callbacks", "_canceller", "_runCallbacks", "_runningCallbacks"),
    abstract: ("_tempDataBuffer",),
    tls: ("_aggregator", "_clock", "_flushReceiveBIO", "_tlsShutdownFinished"),
    endpoints: ("_wrappedFactory",),
    asyncioreactor: ("_reschedule", "_scheduledAt", "_timerHandle"),
    LogBeginner: ("_temporaryObserver",),
    posixbase: ("_doReadOrWrite",),
    base: ("_registerAsIOThread",),  # LoopReactor overrides it
}
OF_EPOLL = ("_poller", "_selectables")


def test_twisted_defines_the_names():
    for owner, names in OWNERS.items():
        source = inspect.getsource(owner)
        assert [name for name in names if not re.search(rf"def {name}\(|\b{name}(: .*)? =", source)] == []


@pytest.mark.pure
def test_the_table_has_every_name_that_is_used():
    nodes = [*ast.walk(ast.parse(inspect.getsource(twisted_internals)))]
    words = {
        getattr(node, "attr", None) or getattr(node, "value", None) for node in nodes if not isinstance(node, ast.stmt)
    }
    used = {word for word in words if isinstance(word, str) and re.fullmatch(r"_[a-zA-Z]\w+", word)}
    assert used - {name for names in OWNERS.values() for name in names} == {*OF_EPOLL, "_pause_again"}


def test_callbacks_take_the_fast_path():
    assert twisted_internals._IS_FAST


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has epoll")
def test_servers_poll_without_the_old_log():
    from twisted.internet import reactor

    assert twisted_internals.can_poll(reactor)
