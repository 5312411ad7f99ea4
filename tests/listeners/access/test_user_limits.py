"""Rate limits and the use of old passwords, through the real listeners of a kv-node and the real commands."""

import json
from base64 import b64encode
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet import reactor
from twisted.internet.defer import ensureDeferred

from tests.listeners.access.listener_clients import BrokerClient, JsonClient, RedisClient
from tests.listeners.access.waiting_calls import ETCD, SECONDS, Node, until
from twisted_kv import Credentials
from twisted_kv.cli import all_commands, command_runner
from twisted_kv.operations.cluster_status.activity import collect_activity
from twisted_kv.operations.cluster_status.collector import StatusCollector
from twisted_kv.settings.credentials import load_security
from twisted_kv.state_machine.feature_level import LEVEL_MIN
from twisted_kv.transport import scram
from twisted_kv.transport.network import PBNetwork

pytestmark = pytest.mark.long

RATE = 200


class Operated(Node):
    """A node with the user "shop", and an administrator's command line."""

    monkeypatch: pytest.MonkeyPatch
    capture: pytest.CaptureFixture[str]

    async def kv(self, *words: str) -> str:
        """Run a command in this reactor, and return its output and its warnings."""
        commands: list[Any] = []
        self.monkeypatch.setattr(command_runner, "run", lambda command, endless=False: commands.append(command) or 0)
        files = f"--tls-ca={self.root.authority}", f"--tls-cert={self.root.certificate}", f"--tls-key={self.root.key}"
        with pytest.raises(SystemExit, match="0"):
            all_commands.main(["-c", self.endpoint, f"--timeout={SECONDS}", *files, *words])
        assert await ensureDeferred(commands[0](reactor)) == 0
        return "".join(self.capture.readouterr())

    async def log_in(self, kind: type, secret: str = "old") -> Any:
        return await self.connect(kind, Credentials(self.root.authority, user="shop", secret=secret))


@pytest_twisted.async_yield_fixture()
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any) -> AsyncIterator[Operated]:
    made = Operated(tmp_path)
    made.monkeypatch, made.capture = monkeypatch, capfd
    await made.start()
    await until(lambda: all(member.machine.level >= LEVEL_MIN for member in made.server._parts.members))
    verifier = scram.make_verifier("old", bytes(16), scram.COST)
    await made.admin.set_user("shop", reads=[ETCD], writes=[ETCD], verifier=verifier)
    yield made
    await made.stop()


@pytest_twisted.ensureDeferred
async def test_redis_and_etcd_clients_are_throttled_and_operators_see_it(node: Operated) -> None:
    assert await node.kv("user", "edit", "shop", "--redis-prefix", "shop:", "--redis-db", "3", f"--rate={RATE}") == ""
    assert f"at most {RATE} keys per second in each group" in await node.kv("user", "list")
    assert "throttled" not in await node.kv("usage")
    redis, etcd = await node.log_in(RedisClient), await node.log_in(JsonClient)
    assert (await redis.exchange(b"SET other x\r\n")).startswith(b"-NOPERM")
    assert await redis.exchange(b"PUBLISH shop:news x\r\n") == b":0\r\n"
    keys = [f"shop:{number}" for number in range(RATE // 2)]
    puts = [{"request_put": {"key": b64encode(key.encode()).decode()}} for key in keys]

    async def ask_redis(*words: str) -> None:
        assert (await redis.exchange(" ".join(words).encode() + b"\r\n")).startswith((b"+", b"*"))

    async def ask_etcd(method: str, **fields: Any) -> None:
        assert (await etcd._call(method, fields))[0] == 0

    loads = [
        lambda: ask_redis("MSET", *[f"{key} x" for key in keys]),
        lambda: ask_redis("MGET", *keys),
        lambda: ask_etcd("Txn", success=puts),
        lambda: ask_etcd("Range", key="AA==", range_end="AA=="),
    ]
    for _ in range(3):  # use up the burst
        await loads[0]()
    for load in loads:
        began = reactor.seconds()
        for _ in range(4):
            await load()
        assert reactor.seconds() - began > 1.4

    for command in ("status", "usage"):
        await loads[0]()
        await loads[0]()
        assert f"user shop is throttled to {RATE} keys per second in group 1" in await node.kv(command)
    assert json.loads(await node.kv("usage", "--json"))["throttled"] == [{"user": "shop", "rate": RATE, "groups": [1]}]
    network = PBNetwork(reactor, security=load_security(node.root))
    node.clients.append(network)
    activity = await collect_activity(network, await StatusCollector(network, [node.endpoint]).collect())
    assert [row["user"] for row in activity["users"] if row.get("throttled_to") == RATE] == ["user:shop"]
    stats = node.server._parts.members[1].stats
    assert stats.throttled["shop"].requests > 0 and not stats.errors["Overloaded"]

    assert "had no such permission" in await node.kv(
        "user", "edit", "shop", "--remove-reads=x", "--remove-writes=redis:"
    )
    assert (await redis.exchange(b"SET shop:1 x\r\n")).startswith(b"-NOPERM")
    await ask_redis("SELECT 3")
    await ask_redis("SET other x")


@pytest_twisted.ensureDeferred
async def test_user_list_shows_the_grace_period_and_the_last_use_of_the_old_password(node: Operated) -> None:
    async def listed() -> dict[str, Any]:
        return json.loads(await node.kv("user", "list", "--json"))["users"][0]

    await node.wait_for_users()
    clients = [await node.log_in(kind) for kind in (JsonClient, BrokerClient)]
    assert "grace_until" not in await listed()
    began = reactor.seconds()
    new = (await node.kv("user", "rotate", "shop", "--grace=3600")).strip()
    await (await node.log_in(RedisClient, new)).exchange(b"PING\r\n")
    assert began + 3600 <= (await listed())["grace_until"] <= reactor.seconds() + 3600
    assert "(no use recorded)" in await node.kv("user", "list")
    for client in clients:
        began = reactor.seconds()
        await client.request()
        ended = reactor.seconds()
        assert began <= (await listed())["old_password_used_at"] <= ended
    await node.log_in(RedisClient)
    began = reactor.seconds()
    assert (await listed())["old_password_used_at"] >= began, "an idle connection still depends on it"
    assert "(last used 20" in await node.kv("user", "list")
    await node.kv("user", "rotate", "shop", "--grace=0")
    assert "grace_until" not in await listed()
