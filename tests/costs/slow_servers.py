"""Runs transfers against servers with slow processors, in virtual time, so the results do not depend on the machine.

Each Python function call keeps its server busy for a fixed time. Clients, disks and work in C are free, so compare only
ratios. For example: ``python -m tests.costs.slow_servers --groups 8 --clerks 100``.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields
from random import Random
from types import CodeType
from typing import Any
from unittest.mock import patch

from twisted.internet.defer import ensureDeferred, gatherResults

from tests.costs.metered_cluster import MeteredCluster, metered_cluster
from twisted_kv import Increment
from twisted_kv.client.clerk import Clerk
from twisted_kv.errors import KVError
from twisted_kv.state_machine.key_shards import shard_of

MONITORING_TOOL = 4
ACCOUNTS = 100_000
HOT_KEY = "account/hot"


@dataclass(frozen=True)
class Load:
    """Callers in a closed loop, each of which moves 1 between two random accounts.

    Attributes:
        speed: the function calls per second of each server. The default is about a twenty-fifth of a core.
        warm_seconds, seconds: the time before the measurement, and its duration.
        hot_share: the share of the transfers that go to one account.
    """

    groups: int = 4
    members: int = 1
    clerks: int = 1
    callers: int = 96
    speed: int = 80_000
    timeout: float = 10.0
    warm_seconds: float = 2.0
    seconds: float = 4.0
    hot_share: float = 0.0


@dataclass
class Result:
    """What the callers have seen.

    Attributes:
        rate: the successful calls per second during the measurement.
        errors: the number of failed calls in the whole run, by the name of the error.
        wrong_accounts: the accounts whose balances differ from the sum of the successful transfers.
    """

    rate: float = 0.0
    errors: Counter[str] = field(default_factory=Counter)
    wrong_accounts: list[str] = field(default_factory=list)


@contextmanager
def charged_calls(cluster: MeteredCluster, speed: int) -> Iterator[None]:
    """Make the servers pay for their function calls at the end of each reactor iteration."""
    calls, monitoring, events = 0, sys.monitoring, (sys.monitoring.events.PY_START, sys.monitoring.events.PY_RESUME)

    def count(code: CodeType, _: int) -> Any:
        nonlocal calls
        if "/simulation/" in code.co_filename or "/tests/" in code.co_filename:
            return monitoring.DISABLE
        calls += 1
        return None

    def charge(is_of_server: bool) -> None:
        nonlocal calls
        if is_of_server and calls:
            cluster.world.clock.spend(calls)
        calls = 0

    cluster.set_processors(speed)
    monitoring.use_tool_id(MONITORING_TOOL, __name__)
    for event in events:
        monitoring.register_callback(MONITORING_TOOL, event, count)
    monitoring.set_events(MONITORING_TOOL, sum(events))
    try:
        with patch.object(cluster.meter, "end_turn", charge):
            yield
    finally:
        monitoring.free_tool_id(MONITORING_TOOL)


def run_load(load: Load) -> Result:
    """Run a load on a new cluster."""
    result, balances, random = Result(), Counter[str](), Random(1)

    async def repeat(clerk: Clerk, delay: float, warm: float) -> None:
        await cluster.sleep(delay)
        while cluster.reactor.seconds() < warm + load.seconds:
            source, target = [f"account/{number}" for number in random.sample(range(ACCOUNTS), 2)]
            target = HOT_KEY if random.random() < load.hot_share else target
            try:
                await clerk.transact((), [Increment(source, -1), Increment(target, 1)], timeout=load.timeout)
            except KVError as error:
                result.errors[type(error).__name__] += 1
                await cluster.sleep(getattr(error, "retry_after", 0))
            else:
                balances.update({source: -1, target: 1})
                result.rate += (warm <= cluster.reactor.seconds() < warm + load.seconds) / load.seconds

    def run_callers(_: Any) -> Any:
        warm, delays = cluster.reactor.seconds() + load.warm_seconds, [random.random() for _ in range(load.callers)]
        loops = [repeat(clerks[index % load.clerks], delay, warm) for index, delay in enumerate(delays)]
        return gatherResults([*map(ensureDeferred, loops)], consumeErrors=True)

    with metered_cluster(load.groups, members=load.members) as cluster:
        clerks = [cluster.open_clerk() for _ in range(load.clerks)]
        for clerk in clerks:
            cluster.run(lambda _, clerk=clerk: open_sessions(clerk, cluster.shards))
        with charged_calls(cluster, load.speed):
            cluster.run(run_callers)
        stored = cluster.run(lambda _: clerks[0].get_many([*balances]))
    result.wrong_accounts = [key for key, balance in balances.items() if int(stored.get(key, 0)) != balance]
    return result


def open_sessions(clerk: Clerk, shards: int) -> Any:
    """Write to every shard, so that no session is opened during the load."""
    keys = {shard_of(key, shards): key for key in map(str, range(10 * shards))}
    return gatherResults([clerk.put(key, "") for key in keys.values()])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for each in fields(Load):
        parser.add_argument(f"--{each.name.replace('_', '-')}", type=type(each.default), default=each.default)
    measured = run_load(Load(**vars(parser.parse_args())))
    sys.stdout.write(f"{measured.rate:.0f}/s, errors: {dict(measured.errors)}, wrong: {len(measured.wrong_accounts)}\n")
