"""A request passes a follower over real connections with TLS, and reaches the leader as that of its sender."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import succeed

from tests.support.certificates import Certificates
from tests.transport.pb_testing import reactor_test
from twisted_kv.listeners.access.broker import Authenticator
from twisted_kv.listeners.access.control import AccessControl
from twisted_kv.replica.handlers.relay import RelayHandlers
from twisted_kv.replica.settings import MEMBER_SETTINGS
from twisted_kv.settings.credentials import load_security
from twisted_kv.state_machine.commands import WRITES, Operation, Write
from twisted_kv.state_machine.move_commands import DROPS, Drop
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.protocol import ADM_CUT, ANSWERS, KV_WRITE, RELAY, RELAYS, SHARD_DROP, Relay


@reactor_test()
async def test_the_leader_gets_a_request_with_the_rights_of_its_sender(tmp_path: Path) -> None:
    certificates, ports = Certificates(tmp_path), []
    names = "group/1/1", "group/1/2", "client/bob", "admin/eve", "group/2/1"
    networks = [PBNetwork(reactor, security=load_security(certificates.of(name))) for name in names]
    leader, follower, user, admin, other_group = networks

    async def listen(network: Any, handlers: Any) -> str:
        access = AccessControl(reactor, network.security)
        authenticator = Authenticator(access, network.security.identity(), handlers, lambda _: {})
        ports.append(await network.listen("tcp:0:interface=127.0.0.1", handlers, {}, authenticator.authenticate))
        return f"tls:127.0.0.1:{ports[-1].getHost().port}"

    try:
        echoes = dict.fromkeys((KV_WRITE, ADM_CUT, SHARD_DROP), succeed)
        parts: Any = SimpleNamespace(
            node=2, peers={1: await listen(leader, echoes)}, network=follower, settings=MEMBER_SETTINGS
        )
        endpoint = await listen(follower, RelayHandlers(parts, lambda: 1).handlers)

        def relay(network: PBNetwork, verb: str, body: bytes) -> Any:
            return network.call(endpoint, RELAY, RELAYS.encode(Relay(verb, body, 100)), 100)

        large = Write((Operation("p", "k", "x" * 1_000_000, 1, 1, 1),), "admin:impostor")
        assert WRITES.decode(await relay(user, KV_WRITE, WRITES.encode(large))) == Write(large.operations, "user:bob")
        assert await relay(admin, ADM_CUT, b"cut") == b"cut"
        own, foreign = [DROPS.encode(Drop(0, 1, destination=gid)) for gid in (2, 3)]
        assert await relay(other_group, SHARD_DROP, own) == own
        assert ANSWERS.decode(await relay(other_group, SHARD_DROP, foreign)).error == "NotAuthorized"
    finally:
        for network in networks:
            await network.close()
        for port in ports:
            await port.stop()
