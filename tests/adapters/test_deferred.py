"""The clients for Twisted programs check their arguments, and leave nothing in the reactor."""

import pickle
import subprocess
import sys
from fractions import Fraction

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

import twisted_kv
from tests.support.certificates import Certificates


@pytest.mark.parametrize("kind", [twisted_kv.Clerk, twisted_kv.ControllerClerk])
def test_endpoints_without_tls_are_refused_with_credentials(kind, tmp_path):
    credentials = twisted_kv.Credentials(Certificates(tmp_path).ca, user="bob", secret="s")
    with pytest.raises(twisted_kv.BadRequest, match="'tcp:b:2': credentials need TLS, so write tls:HOST:PORT"):
        kind(["tls:a:1", "tcp:b:2"], Clock(), credentials=credentials)


def controllers_of(client):
    return client.router._controllers.endpoints if hasattr(client, "router") else client.controllers


@pytest.mark.parametrize("kind", [twisted_kv.Clerk, twisted_kv.ControllerClerk])
def test_controllers_are_endpoints(kind, monkeypatch):
    for wrong in ([7001], 7001, b"tcp:127.0.0.1:7001"):
        with pytest.raises(twisted_kv.WrongType):
            kind(wrong, None)
    for given in ("tcp:a:1, tcp:b:2,", ["tcp:a:1 ", "tcp:b:2"]):
        assert controllers_of(kind(given, Clock())) == ("tcp:a:1", "tcp:b:2")
    monkeypatch.setenv("TWISTED_KV_CONTROLLERS", "tcp:c:3")
    assert controllers_of(kind(reactor=Clock())) == ("tcp:c:3",)
    with pytest.raises(twisted_kv.BadRequest):
        kind([], None)
    with pytest.raises(twisted_kv.BadRequest, match=r"bad endpoint '127\.0\.0\.1:7001'"):
        kind(["tcp:127.0.0.1:7001", "127.0.0.1:7001"], None)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Clerk", "ControllerClerk"])
def test_an_asyncio_program_learns_which_client_it_needs(kind):
    """Otherwise its task fails with "got bad yield", or the call is never sent."""
    program = """
import asyncio, sys, twisted_kv

async def main():
    getattr(twisted_kv, sys.argv[1])()

asyncio.run(main())
"""
    ended = subprocess.run([sys.executable, "-c", program, kind], capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    assert ended.stderr.endswith("which does not run: use twisted_kv.asyncio\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lines", "warns"),
    [
        ("clerk.put('k', 'v')", True),
        ("pass", False),
        ("clerk.put('k', 'v').addErrback(print); reactor.callLater(0, reactor.stop); reactor.run()", False),
    ],
)
def test_a_script_that_never_starts_the_reactor_is_warned(lines, warns):
    program = f"""
import twisted_kv
from twisted.internet import reactor

clerk = twisted_kv.Clerk("tcp:127.0.0.1:1")
{lines}
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert ("no call was sent: programs without Twisted use twisted_kv.blocking" in ended.stderr) is warns


@pytest.mark.slow
def test_a_reactor_of_asyncio_need_not_be_started():
    program = """
import asyncio
from twisted.internet import asyncioreactor

async def main():
    asyncioreactor.install(asyncio.get_running_loop())
    import twisted_kv
    await twisted_kv.Clerk().close().asFuture(asyncio.get_running_loop())

asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.slow
@pytest_twisted.ensureDeferred
async def test_without_a_server_calls_are_unavailable():
    """Closing the client leaves nothing in the reactor."""
    from twisted.internet import reactor
    from twisted.internet.endpoints import serverFromString
    from twisted.internet.protocol import Factory

    port = await serverFromString(reactor, "tcp:0:interface=127.0.0.1").listen(Factory())
    endpoint = f"tcp:127.0.0.1:{port.getHost().port}"
    await port.stopListening()
    for kind in (twisted_kv.Clerk, twisted_kv.ControllerClerk):
        client = kind([endpoint], reactor)
        call: Deferred = client.get("k", timeout=0.3) if kind is twisted_kv.Clerk else client.query(timeout=0.3)
        with pytest.raises(twisted_kv.Unavailable):
            await call
        await client.close()


@pytest_twisted.ensureDeferred
async def test_invalid_endpoints_cannot_join():
    """Their group would own shards that no client can reach."""
    from twisted.internet import reactor

    admin = twisted_kv.ControllerClerk(["tcp:127.0.0.1:1"], reactor)
    for call in (admin.join({5: ["tcp:127.0.0.1:1", "bogus"]}), admin.readdress(5, ["tcp:x"])):
        with pytest.raises(twisted_kv.BadRequest):
            await call
    await admin.close()


def test_two_clerks_have_different_session_ids():
    """Hazard 42."""
    first, second = (twisted_kv.Clerk(["tcp:127.0.0.1:1"], Clock()) for _ in range(2))
    assert first.router._nonce != second.router._nonce


def test_class_methods_can_still_be_pickled() -> None:
    assert twisted_kv.Clerk and pickle.loads(pickle.dumps(Fraction.from_float))(0.5) == Fraction(1, 2)
