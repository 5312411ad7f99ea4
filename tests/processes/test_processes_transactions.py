"""Transfers between three groups of real processes, while leaders and clients are killed and groups join and leave.

``TRANSFER_SECONDS=300 pytest -s -m long tests/processes/test_processes_transactions.py`` runs it for five minutes.
"""

import os
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from twisted.internet.defer import ensureDeferred, gatherResults

from tests.support.process_harness import TIMEOUT_SECONDS, NodeHarness, ProcessHarness, process_test, run_command
from twisted_kv import Unavailable
from twisted_kv.state_machine.key_shards import shard_of

SECONDS = float(os.environ.get("TRANSFER_SECONDS", "15"))
GIDS = (100, 101, 102)
ACCOUNTS = [f"account/{number}" for number in range(20)]
TOTAL = 100 * len(ACCOUNTS)
CLIENTS = 4


class Trial:
    """The clients and the faults. Each of its public methods does something once."""

    def __init__(self, harness, node, path):
        self._harness, self._node, self._path = harness, node, path
        self._random = Random(1)
        self._clients = []
        self.outputs = {}
        self.counts = Counter()

    def start_client(self):
        output = self._path / f"client-{len(self.outputs)}.txt"
        controllers = ",".join(self._harness.cluster.controller_endpoints)
        with output.open("w") as file:
            program = [sys.executable, Path(__file__).with_name("transfer_client.py"), controllers, *ACCOUNTS]
            self._clients.append(subprocess.Popen(program, stdout=file))
        self.outputs[self._clients[-1].pid] = output

    def kill_clients(self, count=CLIENTS):
        for client in self._clients[:count]:
            assert client.poll() is None, "a client has ended by itself"
            client.kill()
            client.wait()
        del self._clients[:count]

    def acknowledged(self):
        return sum(output.read_text().count("done") for output in self.outputs.values())

    async def replace_client(self):
        await self._wait_for_transfers()
        self.kill_clients(1)
        self.start_client()

    async def kill_leader(self):
        await self._wait_for_transfers()
        leader = await self._harness.leader(self._random.choice(GIDS))
        await self._harness.kill(leader)
        await self._wait_for_transfers()
        self._harness.restart(leader)
        await self._harness.status(leader)

    async def leave_and_join(self):
        gid = self._random.choice(GIDS)
        await self._harness.admin.leave([gid], timeout=TIMEOUT_SECONDS)
        await self._wait_for_transfers()
        await self._harness.join(gid)
        await self._wait_for_transfers()

    async def read_all(self):
        with suppress(Unavailable):
            assert total_of(await self._harness.clerk.get_many(ACCOUNTS, atomic=True)) == TOTAL
            self.counts["sums"] += 1

    async def back_up_and_restore(self):
        directory = str(self._path / f"backup-{self.counts['back_up_and_restore']}")
        await run_command(self._harness, "backup", directory)
        await run_command(self._node, "restore", "--overwrite", directory)
        assert total_of(await self._node.clerk.get_many(ACCOUNTS, timeout=TIMEOUT_SECONDS)) == TOTAL

    async def repeat(self, action, pause, until):
        """Do something until a time, and at least twice."""
        while self._harness.reactor.seconds() < until or self.counts[action.__name__] < 2:
            await self._harness.sleep(2 * pause * self._random.random())
            await action()
            self.counts[action.__name__] += 1

    async def _wait_for_transfers(self):
        enough = self.acknowledged() + 10

        async def transfers_go_on():
            return self.acknowledged() >= enough

        await self._harness.wait_until(transfers_go_on)


def total_of(balances):
    assert balances.keys() == {*ACCOUNTS}
    return sum(map(int, balances.values()))


@process_test
async def test_a_plain_script_makes_transactions_over_two_groups(tmp_path):
    async with ProcessHarness(tmp_path, members=1, gids=GIDS[:2]) as harness:
        await harness.join(*GIDS[:2])
        await harness.clerk.put_many(dict.fromkeys(ACCOUNTS, "100"), atomic=True, timeout=TIMEOUT_SECONDS)
        owners = (await harness.clerk.configuration()).shards
        ann, bob = {owners[shard_of(key, len(owners))]: key for key in ACCOUNTS}.values()
        transfer = {
            "when": [{"key": ann, "value": "100"}],
            "then": [{"increment": ann, "by": -5}, {"increment": bob, "by": 5}],
            "otherwise": [{"get": ann}, {"get": bob}],
        }
        refused = {"then": [{"put": ann, "value": "0"}, {"append": bob, "value": b"bytes"}]}
        calls = [("transact", each) for each in (transfer, refused, transfer)]
        done, error, repeated = await harness.call(harness.cluster.groups[100][0], *calls)
        assert done == {"succeeded": True, "results": [95, 105], "revision": 0}
        assert b"WrongType" in error.remoteType and bob in str(error)
        assert not repeated["succeeded"] and [entry["value"] for entry in repeated["results"]] == ["95", "105"]


@pytest.mark.long
@process_test
async def test_transfers_keep_their_sum_while_processes_are_killed_and_groups_leave(tmp_path):
    (tmp_path / "restored").mkdir()
    async with ProcessHarness(tmp_path, gids=GIDS) as harness, NodeHarness(tmp_path / "restored") as node:
        await harness.join(*GIDS)
        await harness.clerk.put_many(dict.fromkeys(ACCOUNTS, "100"), atomic=True, timeout=TIMEOUT_SECONDS)
        trial, until = Trial(harness, node, tmp_path), harness.reactor.seconds() + SECONDS
        pauses = {trial.replace_client: 4, trial.kill_leader: 3, trial.leave_and_join: 6}
        pauses |= {trial.read_all: 0.1, trial.back_up_and_restore: 4}
        try:
            for _ in range(CLIENTS):
                trial.start_client()
            running = [ensureDeferred(trial.repeat(action, pause, until)) for action, pause in pauses.items()]
            await gatherResults(running, consumeErrors=True)
        finally:
            trial.kill_clients()

        async def nothing_is_left():
            statuses = [await harness.status(child) for gid in GIDS for child in harness.cluster.groups[gid]]
            return not any(status["locks"] or status["open_transactions"] for status in statuses)

        await harness.wait_until(nothing_is_left)
        assert total_of(await harness.clerk.get_many(ACCOUNTS, timeout=TIMEOUT_SECONDS)) == TOTAL
        outcomes = Counter()
        for pid, output in trial.outputs.items():
            own = Counter(output.read_text().split())
            executed = int(await harness.clerk.get(f"transfers/{pid}", "0", timeout=TIMEOUT_SECONDS))
            # One more may have been on its way when the client was killed.
            assert own["done"] <= executed <= own["done"] + own["unknown"] + 1
            outcomes += own
        assert trial.counts["sums"] >= 2
        print(dict(trial.counts), dict(outcomes))  # noqa: T201
