"""Serves the console of a simulated cluster with many shards, for tests and development.

python -m tests.console.fake_console GROUPS SHARDS
"""

import sys
import time
from typing import Any

from twisted.internet import reactor as installed
from twisted.internet.defer import Deferred, fail, succeed

from tests.web.example_reports import controller, member
from twisted_kv.interfaces import NotSent
from twisted_kv.listeners.restricted_http import HttpAnswer, Root, make_factory
from twisted_kv.operations.cluster_status.report import NO_REPORT
from twisted_kv.web.cluster_watch import ClusterWatch
from twisted_kv.web.console_api import ConsoleApi
from twisted_kv.web.console_files import Console

reactor: Any = installed


class FakeNetwork:
    """A network of servers with a constant status; the load grows with time."""

    def __init__(self, groups: int, shards: int) -> None:
        self.gids = [100 + number for number in range(groups)]
        self.shards = [self.gids[shard * groups // shards] for shard in range(shards)]
        self.started = time.monotonic()

    def ask(self, endpoint: str, name: str, *arguments: Any, timeout: float) -> Deferred[Any]:
        if endpoint == "tcp:c:1":
            listed = {gid: [f"tcp:g{gid}:{node}" for node in (1, 2, 3)] for gid in self.gids}
            config = {"num": 7, "shards": self.shards, "groups": listed}
            return succeed(controller(config=config, former={}, keepers=[], peers={1: "tcp:c:1"}))
        _, group, node = endpoint.split(":")
        gid = int(group[1:])
        if (gid == self.gids[-1] and node == "3") or gid in self.gids[1:2]:
            return fail(NotSent("down"))
        elapsed = int(1000 * (time.monotonic() - self.started))
        mine = [shard for shard, owner in enumerate(self.shards) if owner == gid]
        if name == "loads":
            loads = [(s, 1000 + s % 97, 10_000 * (1 + s % 97), elapsed * (s % 89) // 100, elapsed // 9) for s in mine]
            return succeed({"loads": [value for line in loads for value in line], "slow": None})
        facts = {"keys": 1000 * len(mine), "bytes": 10**6 * len(mine), "shards": len(mine), "writes": elapsed}
        return succeed(member(gid, int(node), **facts))


def main() -> None:
    groups, shards = map(int, sys.argv[1:])
    here = {"names": ["controller node 1"], "version": "test", "wrong": []}
    watch = ClusterWatch(FakeNetwork(groups, shards), lambda: ["tcp:c:1"], reactor, time.time, lambda: here)
    root = Root(lambda _: HttpAnswer(b"test\n"), {})
    api = ConsoleApi(lambda: None, lambda caller: {}, lambda: NO_REPORT)
    root.putChild(b"console", Console(lambda: watch, reactor, api.pages))
    port = reactor.listenTCP(0, make_factory(root, reactor), interface="127.0.0.1")
    sys.stdout.write(f"{port.getHost().port}\n")
    sys.stdout.flush()
    reactor.run()


if __name__ == "__main__":
    main()
