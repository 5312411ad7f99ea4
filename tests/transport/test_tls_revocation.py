"""A server of a removed host is not dialled. tests/listeners/access has the other direction."""

from pathlib import Path

import pytest
import pytest_twisted
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from twisted.internet import reactor
from twisted.internet.defer import Deferred, succeed

from tests.support.certificates import Certificates
from twisted_kv.interfaces import NotSent
from twisted_kv.settings.credentials import load_security
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.protocol import PEER_HELLO
from twisted_kv.transport.tls import Identity


@pytest.mark.slow
@pytest.mark.parametrize(("host_id", "owner"), [("a", "a"), ("", "group/1/1")], ids=["present", "older"])
@pytest_twisted.ensureDeferred
async def test_the_connection_to_a_removed_host_is_closed_and_not_made_again(
    tmp_path: Path, host_id: str, owner: str
) -> None:
    certificates = Certificates(tmp_path)
    files = certificates.of("group/1/1")
    key = load_pem_private_key(Path(files.key).read_bytes(), None).public_key()
    signed = certificates.authority.sign(Identity("prod", "group", "1/1"), ["127.0.0.1"], key, host_id)
    Path(files.certificate).write_bytes(signed.public_bytes(Encoding.PEM))
    removed, own = (PBNetwork(reactor, security=load_security(each)) for each in (files, certificates.of("group/1/2")))
    port = await removed.listen("tcp:0:interface=127.0.0.1", {PEER_HELLO: succeed}, {})
    endpoint, lost = f"tls:127.0.0.1:{port.getHost().port}", Deferred()
    try:
        own.security.revoke(["c", "group/1/1"] if host_id else ["c"])
        assert await own.call(endpoint, PEER_HELLO, b"x", 120) == b"x"
        own.watch(endpoint, lambda: lost.called or lost.callback(None))
        own.security.revoke(["c", owner])
        await lost
        with pytest.raises(NotSent, match="revoked, because its host was removed"):
            await own.call(endpoint, PEER_HELLO, b"x", 120)
    finally:
        await own.close()
        await port.stop()
        await removed.close()
