"""Clients and servers with wrong credentials in a cluster with TLS (Security 5-8, 12, 14).

They are refused with a reason, which the server logs, while others are served. All tests share one cluster. After each
test, its servers' logs contain no secrets.
"""

import os
import shutil
import socket
import ssl
from contextlib import AsyncExitStack, closing, suppress
from functools import partial

import pytest
import pytest_twisted
from twisted.internet.defer import ensureDeferred, gatherResults
from twisted.spread import banana

from tests.support.process_harness import TIMEOUT_SECONDS, process_test, use_sitecustomize
from tests.support.tls_harness import (
    CANARY,
    GID,
    GREETING,
    HIGHER_LOG_LIMIT,
    LABEL,
    LOG_BURST,
    SECRET,
    TlsHarness,
    address_of,
    call,
    connect_tls,
    read_all,
    text,
    tls_context,
)
from twisted_kv import BadRequest, Credentials, KVError, NotAuthorized, Unavailable
from twisted_kv.interfaces import CallNotAuthorized, LostAnswer, NotSent
from twisted_kv.settings.credentials import LOGIN, PROVE, load_security
from twisted_kv.state_machine.commands import (
    OPENS,
    READS,
    SCANS,
    WRITES,
    ErrorOutcome,
    Expired,
    Open,
    Operation,
    RangePage,
    Read,
    ReadRange,
    Scan,
    Write,
)
from twisted_kv.state_machine.configuration import shard_of
from twisted_kv.state_machine.controller_commands import CONFIGURATION_QUERIES, QueryConfiguration
from twisted_kv.state_machine.move_commands import DROPS, PULLS, Drop, PullRows
from twisted_kv.state_machine.rows import BEGINNING
from twisted_kv.transport import protocol, scram
from twisted_kv.transport.chunks import WHOLE
from twisted_kv.transport.connection import TIMEOUTS
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.peer_messages import HELLO, STEP, Hello, PeerStep
from twisted_kv.transport.protocol import ANSWERS, Busy, NotLeading, Unsettled
from twisted_kv.transport.tls import Identity

pytestmark = pytest.mark.process

MIB = 1 << 20
NO = "the user name or the password is wrong"


@pytest.fixture(scope="module")
def shared_harness(tmp_path_factory):
    path = tmp_path_factory.mktemp("closed")
    with pytest.MonkeyPatch.context() as monkeypatch:
        use_sitecustomize(monkeypatch, path, HIGHER_LOG_LIMIT.replace("LOG_BURST", str(LOG_BURST)))
        harness = TlsHarness(path)
        try:
            pytest_twisted.blockon(ensureDeferred(harness.start()))
            yield harness
        finally:
            pytest_twisted.blockon(ensureDeferred(harness.close()))


@pytest.fixture
def harness(shared_harness):
    shared_harness.mark_logs()
    yield shared_harness
    for child in shared_harness.all_servers():
        new_log = shared_harness.new_log(child)
        assert child.running, new_log
        assert "Traceback" not in new_log
        assert not [secret for secret in shared_harness.secrets() if secret in new_log]


async def refusal(call, kind=KVError):
    """Return the text of the error with which a call fails."""
    with pytest.raises(kind) as caught:
        await call
    return str(caught.value)


async def final_error(clerk, key, expected):
    """Return why a Clerk gave up. The text describes its last attempt, so on a busy machine it takes longer."""
    for seconds in (1, 5, 25, TIMEOUT_SECONDS):
        text = await refusal(clerk.get(key, timeout=seconds), (Unavailable, NotAuthorized))
        if expected in text:
            break
    return text


# ── certificates ───────────────────────────────────────────────────────────────────────────────────


@pytest.mark.long
@process_test
async def test_invalid_client_certificates_are_refused(harness):
    """Of another authority, expired, of another cluster, or missing."""
    web = Identity(LABEL, "client", "web")
    [controller] = harness.cluster.controllers
    foreign = harness.by_certificate("client-web", harness.make_certificate(Identity("test", "client", "web")))
    cases = {
        "TLS: tlsv1 alert unknown ca": harness.by_certificate(
            "client-web", harness.make_certificate(web, same_authority=False)
        ),
        "alert certificate expired": harness.by_certificate("client-web", harness.make_certificate(web, age_days=3)),
        "names twisted-kv://prod/controller/1, which belongs to another cluster than twisted-kv://test": foreign,
        "neither shown a certificate nor logged in": harness.anonymous,
    }

    async def refusal_for(expected, credentials):
        async with harness.clerk_with(credentials) as clerk:
            return await final_error(clerk, "web/x", expected)

    async with harness.other_clients_served():
        texts = await gatherResults([ensureDeferred(refusal_for(*each)) for each in cases.items()])
        async with harness.network_with(foreign) as network:
            text = await refusal(
                network.call(controller.endpoint, protocol.CTL_QUERY, b"", TIMEOUT_SECONDS), CallNotAuthorized
            )
            assert "the certificate names twisted-kv://test/client/web" in text
    for expected, text in zip(cases, texts, strict=True):
        assert expected in text
    new_log = harness.new_log(controller)
    assert "TLS: certificate verify failed" in new_log
    assert "names twisted-kv://test/client/web, which this server (twisted-kv://prod/controller/1) does not" in new_log
    assert "ctl_query: this connection has neither shown a certificate nor logged in" in new_log


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion.TLSv1:DeprecationWarning")
@process_test
async def test_plaintext_and_old_tls_versions_are_refused(harness):
    """A Clerk with a plaintext endpoint gets an error that names the likely cause."""
    [controller] = harness.cluster.controllers

    def plaintext():
        connection = socket.create_connection(address_of(controller), timeout=TIMEOUT_SECONDS)
        connection.sendall(GREETING + b"GET / HTTP/1.1\r\n\r\n")
        connection.shutdown(socket.SHUT_WR)
        return read_all(connection)

    def old():
        context = tls_context(harness.folder)
        context.set_ciphers("DEFAULT@SECLEVEL=0")
        context.minimum_version = ssl.TLSVersion.TLSv1
        context.maximum_version = ssl.TLSVersion.TLSv1_1
        with pytest.raises(ssl.SSLError) as caught:
            connect_tls(controller, context)
        return str(caught.value)

    async with harness.other_clients_served():
        assert b"pb" not in await harness.in_thread(plaintext)
        assert "PROTOCOL_VERSION" in await harness.in_thread(old)
        network = PBNetwork(harness.reactor, TIMEOUTS._replace(handshake=0.2, handshake_max=0.2))
        plain = controller.endpoint.replace("tls:", "tcp:")
        assert "if it uses TLS, connect with tls:HOST:PORT" in await refusal(
            network.call(plain, protocol.CTL_QUERY, b"", 5), NotSent
        )
        await network.close()
    new_log = harness.new_log(controller)
    assert "TLS: wrong version number" in new_log
    assert "TLS: unsupported protocol" in new_log


@process_test
async def test_invalid_server_certificates_are_refused(harness):
    """A Clerk sends nothing to a false server: self-signed, for another host, with a client's certificate, or of
    another cluster."""
    us, theirs = Identity(LABEL, "controller", "1"), Identity("test", "controller", "1")
    alice = harness.by_certificate("admin-alice")
    impostors = {
        "self-signed": (
            harness.bob,
            "ca",
            harness.make_certificate(us, same_authority=False),
            "certificate verify failed",
        ),
        "of another authority": (
            harness.bob,
            "controller-1",
            harness.make_certificate(us, same_authority=False),
            "certificate verify failed",
        ),
        "for another host": (
            harness.bob,
            "controller-1",
            harness.make_certificate(us, ["kv.example.org"]),
            "not for this host",
        ),
        "a client's": (harness.bob, "client-web", harness.folder, "TLS: "),
        "of another cluster": (
            alice,
            "controller-1",
            harness.make_certificate(theirs),
            "names twisted-kv://test/controller/1",
        ),
        "valid, but it requests too cheap a hash": (
            harness.bob,
            "controller-1",
            harness.folder,
            "which is too low to protect the password",
        ),
    }
    received = []

    def challenge(user, nonce, flag):
        return bytes(16), bytes(16), scram.COST // 2

    async def refusal_for(credentials, name, folder, expected):
        security = load_security(harness.by_certificate(name, folder))
        network = PBNetwork(harness.reactor, security=security)
        login = challenge if "too low" in expected else lambda *arguments: received.append(arguments)
        names = {LOGIN: login, PROVE: lambda *arguments: received.append(arguments)}
        handlers = {protocol.CTL_QUERY: lambda body: received.append(body)}
        listening = await network.listen("tcp:0:interface=127.0.0.1", handlers, names)
        try:
            async with harness.clerk_with(credentials, [f"tls:127.0.0.1:{listening.getHost().port}"]) as clerk:
                return await final_error(clerk, "bob/x", expected)
        finally:
            await listening.stop()
            await network.close()

    with pytest.raises(BadRequest, match="credentials need TLS, so write tls:HOST:PORT"):
        async with harness.clerk_with(harness.bob, ["tcp:127.0.0.1:1"]):
            pass
    texts = await gatherResults([ensureDeferred(refusal_for(*impostor)) for impostor in impostors.values()])
    for description, error_text, impostor in zip(impostors, texts, impostors.values(), strict=True):
        assert impostor[-1] in error_text, description
    assert received == []


# ── internal calls ─────────────────────────────────────────────────────────────────────────────────


@pytest.mark.quick
@process_test
async def test_internal_calls_need_a_server_certificate(harness):
    """Users, administrators, servers of other groups and of other clusters are refused."""
    [controller], [member, *_] = harness.cluster.controllers, harness.cluster.groups[GID]
    step, hello = (
        STEP.encode(PeerStep(GID, 2, 0, "x", 1, b"")),
        HELLO.encode(Hello("group", GID, 2, "x", "raft", "member")),
    )
    peers = [
        (member, protocol.PEER_STEP, step),
        (member, protocol.PEER_HELLO, hello),
        (member, protocol.PEER_ROWS, b""),
    ]
    groups = [
        (member, protocol.SHARD_PULL, b""),
        (member, protocol.SHARD_DROP, b""),
        (controller, protocol.CTL_NEXT, b""),
    ]
    people = [
        (controller, protocol.CTL_CHANGE, b""),
        (controller, protocol.CTL_ENROLL, b""),
        (controller, protocol.CTL_USERS, b""),
    ]
    forwarded = [(controller, f"peer_{protocol.CTL_CHANGE}", b""), (controller, f"peer_{protocol.CTL_QUERY}", b"")]
    other = Identity(LABEL, "group", "200/1")
    foreign = Identity("test", "group", "100/2")
    refused = {
        "user web": (harness.by_certificate("client-web"), [*peers, *groups, *people, *forwarded]),
        "user bob": (harness.bob, [*peers, *groups, *people, *forwarded]),
        "admin alice": (harness.by_certificate("admin-alice"), [*peers, *groups, *forwarded]),
        "group 200/1": (
            harness.by_certificate("group-200-1", harness.make_certificate(other)),
            [*peers, *people, *forwarded],
        ),
        "group/100/2": (
            harness.by_certificate("group-100-2", harness.make_certificate(foreign)),
            [*peers, *groups, *people, *forwarded],
        ),
    }
    async with harness.other_clients_served():
        for caller, (credentials, calls) in refused.items():
            async with harness.network_with(credentials) as network:
                for child, verb, body in calls:
                    text = await refusal(network.call(child.endpoint, verb, body, TIMEOUT_SECONDS), CallNotAuthorized)
                    assert verb in text
                    assert caller in text
        for credentials in (harness.by_certificate("client-web"), harness.bob, harness.by_certificate("group-100-1")):
            async with harness.network_with(credentials) as network:
                for name, *arguments in (("join", {200: ["tls:127.0.0.1:1"]}), ("leave", [GID]), ("move", 0, GID)):
                    reason = await refusal(
                        network.ask(controller.endpoint, name, *arguments, timeout=TIMEOUT_SECONDS), NotAuthorized
                    )
                    assert reason.startswith(f"{name} is not for")
    new_log = harness.new_log(member) + harness.new_log(controller)
    for text in ("peer_step is not for user web", "peer_hello is not for admin alice", "join is not for user bob"):
        assert text in new_log


@process_test
async def test_a_server_cannot_impersonate_another(harness):
    """The certificate of node 2 permits only messages from node 2."""
    [controller], [member, *_] = harness.cluster.controllers, harness.cluster.groups[GID]
    async with harness.other_clients_served(), harness.network_with(harness.by_certificate("group-100-2")) as network:
        for sender in (1, 3, -3):
            step = STEP.encode(PeerStep(GID, sender, 0, "x", 1, b""))
            text = await refusal(
                network.call(member.endpoint, protocol.PEER_STEP, step, TIMEOUT_SECONDS), CallNotAuthorized
            )
            assert f"peer 100/2 claims to be group 100/{abs(sender)}" in text
        for gid, node in ((GID, 3), (0, 1), (200, 2)):
            hello = HELLO.encode(Hello("group", gid, node, "x", "raft", "member"))
            text = await refusal(
                network.call(member.endpoint, protocol.PEER_HELLO, hello, TIMEOUT_SECONDS), CallNotAuthorized
            )
            assert "peer 100/2 claims to be" in text
        following = CONFIGURATION_QUERIES.encode(QueryConfiguration(1, 200, 0))
        text = await refusal(
            network.call(controller.endpoint, protocol.CTL_NEXT, following, TIMEOUT_SECONDS), CallNotAuthorized
        )
        assert "group 100/2 claims to be group 200" in text
        # A server of another group may only pull shards that move to that group.
        async with harness.network_with(
            harness.by_certificate("group-200-1", harness.make_certificate(Identity(LABEL, "group", "200/1")))
        ) as other:
            for destination in (0, GID, 300):
                pull = PULLS.encode(PullRows(0, 1, BEGINNING, 1000, True, GID, destination))
                drop = DROPS.encode(Drop(0, 1, GID, destination))
                for verb, body in ((protocol.SHARD_PULL, pull), (protocol.SHARD_DROP, drop)):
                    text = await refusal(other.call(member.endpoint, verb, body, TIMEOUT_SECONDS), CallNotAuthorized)
                    assert f"group 200/1 claims to be group {destination}" in text
        # Its own name is accepted.
        await network.call(
            member.endpoint,
            protocol.PEER_HELLO,
            HELLO.encode(Hello("group", GID, 2, "x", "raft", "member")),
            TIMEOUT_SECONDS,
        )
    assert "peer 100/2 claims to be group 100/3" in harness.new_log(member)


# ── logins ─────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.long
@process_test
async def test_a_server_without_its_majority_refuses_no_user_for_good(harness):
    """After a power failure the first one knows only the users in its last checkpoint."""
    first, *others = members = harness.cluster.groups[GID]
    await harness.kill(*members)
    harness.restart(first)
    async with harness.clerk_with(harness.bob) as clerk:
        await refusal(clerk.get("bob/x", timeout=5), Unavailable)
        harness.restart(*others)
        await clerk.get("bob/x", timeout=TIMEOUT_SECONDS)


@process_test
async def test_logins(harness):
    """Without the password, a client learns nothing. A login has one order, and cannot be repeated."""
    [controller] = harness.cluster.controllers
    endpoint = controller.endpoint

    async def wrong(user, secret):
        async with harness.clerk_with(harness.by_password(user, secret)) as clerk:
            return await refusal(clerk.get("bob/x", timeout=TIMEOUT_SECONDS), NotAuthorized)

    async with harness.other_clients_served(), AsyncExitStack() as connections:

        async def connected():
            return await connections.enter_async_context(harness.network_with(harness.anonymous))

        async def ask(network, name, *arguments):
            return await network.ask(endpoint, name, *arguments, timeout=TIMEOUT_SECONDS)

        texts = [await wrong("eve", SECRET), await wrong("bob", f"{CANARY}-guess"), await wrong("web", SECRET)]
        assert texts[0] == texts[1] == texts[2]
        assert NO in texts[0]

        async def challenged(user, nonce=b"n"):
            network = await connected()
            return network, scram.Challenge(*await ask(network, LOGIN, user, nonce))

        # Unknown names cannot be distinguished from existing ones, also with two attempts.
        for user in ("bob", "eve", "web"):
            (_, first), (_, second) = await challenged(user), await challenged(user)
            assert first.salt == second.salt
            assert first.nonce != second.nonce
            assert (len(first.salt), first.cost) == (scram.SALT_BYTES, scram.COST)

        # A valid proof is worthless on another connection.
        network, challenge = await challenged("bob")
        proof = scram.client_proof(
            scram.hash_secret(SECRET, challenge.salt, challenge.cost), scram.proof_data("bob", b"n", challenge)
        )
        await ask(network, PROVE, proof)
        assert (await ask(network, "query"))["num"] == 1
        again, _ = await challenged("bob")
        assert NO in await refusal(ask(again, PROVE, proof), NotAuthorized)
        assert NO in await refusal(ask(again, PROVE, proof), NotAuthorized)
        assert NO in await refusal(ask(again, "query"), NotAuthorized)

        # Only once, in order, and with the right types.
        assert "no remote name" in await refusal(ask(network, LOGIN, "bob", b"n"), BadRequest)
        twice, _ = await challenged("eve")
        assert "only once" in await refusal(ask(twice, LOGIN, "bob", b"n"), NotAuthorized)
        fresh = await connected()
        assert "a proof must follow a login" in await refusal(ask(fresh, PROVE, proof), NotAuthorized)
        for user in ("", "admin:alice", "user:bob", "bob\n", "bób", b"bob", 7, "b" * 65):
            assert NO in await refusal(ask(fresh, LOGIN, user, b"n"), NotAuthorized)
        assert "needs a nonce" in await refusal(ask(fresh, LOGIN, "bob", bytes(65)), NotAuthorized)
        for name in ("get", "status", WHOLE, protocol.KV_READ, protocol.PEER_STEP, "", "nonsense"):
            assert "neither shown a certificate" in await refusal(ask(fresh, name, "bob/x"), NotAuthorized)
    new_log = harness.new_log(controller)
    assert "refused IPv4Address(type='TCP', host='127.0.0.1'" in new_log
    assert NO in new_log


@process_test
async def test_a_forwarded_login_is_refused(harness):
    """A man in the middle with a valid server certificate cannot use a login that it forwards (RFC 9266)."""
    [controller] = harness.cluster.controllers
    forwarded, connections_to_server = [], []

    async with harness.other_clients_served(), AsyncExitStack() as connections:

        def forwarding(name):
            async def forward(*arguments):
                forwarded.append(name)
                if name == LOGIN:
                    # On a busy machine, a client may repeat the login on another connection.
                    connections_to_server.append(
                        await connections.enter_async_context(harness.network_with(harness.anonymous))
                    )
                return await connections_to_server[-1].ask(
                    controller.endpoint, name, *arguments, timeout=TIMEOUT_SECONDS
                )

            return lambda *arguments: ensureDeferred(forward(*arguments))

        middle = PBNetwork(harness.reactor, security=load_security(harness.by_certificate("controller-1")))
        names = {LOGIN: forwarding(LOGIN), PROVE: forwarding(PROVE)}
        listening = await middle.listen("tcp:0:interface=127.0.0.1", {}, names)
        endpoint = f"tls:127.0.0.1:{listening.getHost().port}"
        try:
            async with harness.clerk_with(harness.bob, [endpoint]) as clerk:
                assert NO in await refusal(clerk.get("bob/x", timeout=TIMEOUT_SECONDS), NotAuthorized)
            assert forwarded[-2:] == [LOGIN, PROVE]
            assert NO in await refusal(
                connections_to_server[-1].ask(controller.endpoint, "query", timeout=TIMEOUT_SECONDS), NotAuthorized
            )
            forwarded.clear()
            # A client that names its cluster sends no login to a server of another one.
            elsewhere = Credentials(harness.folder / "ca.pem", user="bob", secret=SECRET, label="test")
            async with harness.clerk_with(elsewhere, [endpoint]) as clerk:
                assert "which does not belong to the cluster test" in await final_error(
                    clerk, "bob/x", "which does not belong to the cluster test"
                )
            assert forwarded == []
        finally:
            await listening.stop()
            await middle.close()


# ── rights ─────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.quick
@process_test
async def test_rights_for_keys(harness):
    """They apply to a Clerk and to the script API of any server; a removed right ends at once, also for connected
    clients."""
    async with AsyncExitStack() as stack:
        alice = await stack.enter_async_context(harness.clerk_with(harness.by_certificate("admin-alice")))
        await alice.put("shared/key", f"{CANARY}-shared", timeout=TIMEOUT_SECONDS)
        await alice.put("drop/key", f"{CANARY}-drop", timeout=TIMEOUT_SECONDS)
        bob = await stack.enter_async_context(harness.clerk_with(harness.bob))
        assert await bob.get("shared/key", timeout=TIMEOUT_SECONDS) == f"{CANARY}-shared"
        await bob.append("drop/key", "+", timeout=TIMEOUT_SECONDS)

        calls = {
            "may not read this key": [("get", "secret/key"), ("get", "drop/key"), ("put_hash", "drop/key", "x")],
            "may not write this key": [
                *[(verb, "shared/key", "x") for verb in ("put", "append", "put_hash")],
                *[(verb, "secret/key", "x") for verb in ("put", "append", "put_hash")],
                ("delete", "shared/key"),
                ("delete", "secret/absent"),
            ],
        }
        members = harness.cluster.groups[GID]
        async with harness.other_clients_served(), harness.network_with(harness.bob) as network:
            for expected, refused in calls.items():
                for verb, *arguments in refused:
                    texts = [await refusal(getattr(bob, verb)(*arguments, timeout=TIMEOUT_SECONDS), NotAuthorized)]
                    texts += await gatherResults(
                        [
                            ensureDeferred(
                                refusal(
                                    network.ask(child.endpoint, verb, *arguments, timeout=TIMEOUT_SECONDS),
                                    NotAuthorized,
                                )
                            )
                            for child in members
                        ]
                    )
                    for line in texts:
                        assert f"user bob {'may not read' if 'read' in expected else 'may not write'}" in line
                        assert CANARY not in line
            shards = len((await bob.configuration(timeout=TIMEOUT_SECONDS)).shards)
            seen = {}
            for key in ("secret/key", "shared/key", "drop/key"):
                found = await bob.scan(shard_of(key, shards), None, MIB, timeout=TIMEOUT_SECONDS)
                seen.update(zip(found.keys, found.values, strict=True))
        assert seen == {"shared/key": f"{CANARY}-shared"}
        assert await alice.get("drop/key", timeout=TIMEOUT_SECONDS) == f"{CANARY}-drop+"
        assert await alice.get("secret/key", timeout=TIMEOUT_SECONDS) == f"{CANARY}-value"

        admin = await stack.enter_async_context(harness.administrator())
        network = await stack.enter_async_context(harness.network_with(harness.bob))

        async def plain(*arguments):
            return await network.ask(members[0].endpoint, *arguments, timeout=TIMEOUT_SECONDS)

        async def refused_now(call, *arguments):
            """Return whether a call is refused; each server learns of a change by itself."""
            try:
                await call(*arguments)
            except (NotAuthorized, CallNotAuthorized) as error:
                reasons.append(str(error))
                return True
            except LostAnswer:
                pass  # disconnected; the next attempt gets the reason
            return False

        async def wait_for_refusal(verb, *arguments):
            for function in (getattr(bob, verb), partial(plain, verb)):
                await harness.wait_until(refused_now, function, *arguments)

        reasons = []
        await bob.put("bob/x", "1", timeout=TIMEOUT_SECONDS)
        await plain("put", "bob/x", "2")
        await harness.configure_bob(admin, writes=())
        await wait_for_refusal("put", "bob/x", "3")
        assert await bob.get("bob/x", timeout=TIMEOUT_SECONDS) in ("2", "3")
        # A connection ends when the password that opened it changes.
        await plain("get", "shared/key")
        other = scram.make_verifier("another secret", b"0123456789abcdef")
        await admin.set_user("bob", reads=("shared/",), verifier=other)
        await wait_for_refusal("get", "shared/key")
        assert NO in reasons[-2] and NO in reasons[-1]
        await harness.configure_bob(admin)
        await harness.wait_until(harness.is_authorized, bob.get, "shared/key")
        await harness.wait_until(harness.is_authorized, plain, "get", "shared/key")
        await admin.remove_user("bob")
        try:
            await wait_for_refusal("get", "bob/x")
            async with harness.clerk_with(harness.bob) as new_clerk:
                assert NO in await refusal(new_clerk.get("bob/x", timeout=TIMEOUT_SECONDS), NotAuthorized)
        finally:
            await harness.configure_bob(admin)


@process_test
async def test_every_member_answers_a_scan_with_what_the_user_may_read(harness):
    """Followers get a confirmed index from the leader, over TLS."""
    async with harness.clerk_with(harness.by_certificate("admin-alice")) as alice:
        await alice.put("shared/scanned", f"{CANARY}-shared", timeout=TIMEOUT_SECONDS)
        shards = tuple(range(len((await alice.configuration(timeout=TIMEOUT_SECONDS)).shards)))
    query = SCANS.encode(ReadRange(shards, "s", None, False, 100, MIB, "keys", by_follower=True))
    async with harness.network_with(harness.bob) as network:

        async def has_answered(child):
            answer = ANSWERS.decode(await network.call(child.endpoint, protocol.KV_SCAN, query, TIMEOUT_SECONDS))
            if isinstance(answer, RangePage):
                assert "shared/scanned" in answer.keys
                assert all(key.startswith("shared/") for key in answer.keys)
            return isinstance(answer, RangePage)

        for child in harness.cluster.groups[GID]:
            await harness.wait_until(has_answered, child)


@process_test
async def test_a_user_cannot_impersonate_another(harness):
    """Neither with another name in a request, nor with the session of another user."""
    leader, [controller] = await harness.leader(), harness.cluster.controllers
    async with AsyncExitStack() as stack:
        web = await stack.enter_async_context(harness.clerk_with(harness.by_certificate("client-web")))
        bob = await stack.enter_async_context(harness.network_with(harness.bob))
        await web.put("web/said", f"{CANARY}-old", timeout=TIMEOUT_SECONDS)
        await web.put_hash("web/said", "guessed", timeout=TIMEOUT_SECONDS)
        shards = len((await web.configuration(timeout=TIMEOUT_SECONDS)).shards)
        shard = shard_of("web/said", shards)

        async def ask(verb, codec, command, child=None):
            """Send a request to a server, or to the leader, which may change on a busy machine."""
            nonlocal leader
            while True:
                endpoint = (child or leader).endpoint
                answer = ANSWERS.decode(await bob.call(endpoint, verb, codec.encode(command), TIMEOUT_SECONDS))
                if not isinstance(answer, NotLeading | Unsettled | Busy):
                    return answer
                leader = await harness.leader()

        for caller in ("", "admin:alice", "user:web"):
            # Large enough to be transferred in parts.
            large = Write((Operation("p", "web/said", "x" * MIB, 1, 1, 1),), caller)
            assert isinstance((await ask(protocol.KV_WRITE, WRITES, large)).outcomes[0], Expired | ErrorOutcome)
            [outcome] = (await ask(protocol.KV_READ, READS, Read(("web/said",), caller))).outcomes
            assert outcome.error == "NotAuthorized"
            assert (await ask(protocol.KV_SCAN, SCANS, Scan(shard, None, MIB, caller))).keys == ()
            [opened] = (await ask(protocol.KV_OPEN, OPENS, Open((shard,), bytes(16), caller))).outcomes
            write = Write((Operation("d", "web/said", None, opened.value, 1, 1),), caller)
            [outcome] = (await ask(protocol.KV_WRITE, WRITES, write)).outcomes
            assert outcome.error == "NotAuthorized"
        # Sessions of other users: earlier requests, the next one, and later ones.
        for session in range(1, opened.value):
            for sequence, floor in ((1, 1), (2, 1), (3, 1), (10**9, 10**9)):
                replayed = Write((Operation("h", "web/said", "guessed", session, sequence, floor),))
                assert (await ask(protocol.KV_WRITE, WRITES, replayed)).outcomes == (Expired(),)
        await web.put("web/said", "as before", timeout=TIMEOUT_SECONDS)
        users = CONFIGURATION_QUERIES.encode(QueryConfiguration(-1, 0, 0))
        assert CANARY.encode() not in await bob.call(controller.endpoint, protocol.CTL_QUERY, users, TIMEOUT_SECONDS)
        assert (
            await ask(protocol.CTL_QUERY, CONFIGURATION_QUERIES, QueryConfiguration(-1, 0, 0), controller)
        ).error == "BadRequest"
        assert await web.get("web/said", timeout=TIMEOUT_SECONDS) == "as before"


# ── overload ───────────────────────────────────────────────────────────────────────────────────────

ROUNDS = 4
QUIET_SECONDS = 10.0
CONNECTIONS = 1500
"""Nearly twice the limit of a server."""


@pytest.mark.long
@process_test
async def test_a_flood_of_unauthenticated_connections(harness):
    """All are closed, whether silent before or after TLS. Known clients are served, and the leader stays."""
    [controller] = harness.cluster.controllers
    began = harness.reactor.seconds()

    def silent(leader):
        return [socket.create_connection(address_of(leader), timeout=TIMEOUT_SECONDS) for _ in range(CONNECTIONS)]

    def incomplete_login(leader):
        """Open a connection with TLS and a greeting that requests a login but sends no proof."""
        connection = connect_tls(controller, tls_context(harness.folder))
        connection.sendall(GREETING + call(1, b"login", text("bob"), b"nonce"))
        return [connection]

    def all_cut(connections):
        for connection in connections:
            connection.settimeout(TIMEOUT_SECONDS)
            with closing(connection), suppress(ConnectionError, ssl.SSLError):
                while connection.recv(4096):
                    pass

    async def leader_stays(writer):
        """Return whether the leader is the same after a flood of connections to it."""
        leader = await harness.leader()
        before = await harness.status(leader)
        floods = await gatherResults(
            [ensureDeferred(harness.in_thread(each, leader)) for each in (silent, incomplete_login)]
        )
        done = len(writer.acknowledged)
        async with harness.clerk_with(harness.bob) as new_clerk:
            await new_clerk.put("bob/flood", "let in", timeout=TIMEOUT_SECONDS)
        await gatherResults([ensureDeferred(harness.in_thread(all_cut, flood)) for flood in floods])
        assert len(writer.acknowledged) > done
        after = await harness.status(leader)
        new_log = harness.new_log(leader)
        assert "it has not authenticated, and there are too many connections" in new_log
        # Not one line per connection.
        assert new_log.count("cut the connection") <= LOG_BURST + 10 + harness.reactor.seconds() - began
        return [after[fact] for fact in ("role", "term")] == [before[fact] for fact in ("role", "term")]

    async with harness.other_clients_served() as writer:
        # A busy machine causes elections now and then; a flood that causes one would do so in every round.
        caused_by_flood = 0
        for _ in range(ROUNDS):
            if await leader_stays(writer):
                break
            term = (await harness.status(await harness.leader()))["term"]
            await harness.sleep(QUIET_SECONDS)
            quiet = (await harness.status(await harness.leader()))["term"] == term
            caused_by_flood += quiet
        assert caused_by_flood <= ROUNDS // 2
    assert "it did not authenticate in time" in harness.new_log(controller)


@process_test
async def test_large_messages_before_a_login_are_refused(harness):
    """Before the greeting, before a login, and in a login."""
    [controller] = harness.cluster.controllers
    streams = (
        b"\x01\x80" * 200,
        GREETING + call(1, b"login", text("b" * 8192), b"nonce"),
        GREETING + call(1, b"wire_part", 1, 0, 1, bytes(100_000)),
        GREETING + call(1, b"kv_write", bytes(600_000)),
        GREETING + call(1, b"login", [b"list", *[1] * 200], b"nonce"),
    )

    def send_and_read(stream):
        connection = connect_tls(controller, tls_context(harness.folder))
        with suppress(OSError):
            connection.sendall(stream)
        return read_all(connection)

    before = harness.memory(controller)
    async with harness.other_clients_served():
        answers = await gatherResults([ensureDeferred(harness.in_thread(send_and_read, stream)) for stream in streams])
    assert not [answer for answer in answers if b"answer" in answer]
    assert harness.new_log(controller).count("cut the connection") == len(streams)
    assert harness.memory(controller) - before < 16 * MIB


@process_test
async def test_a_client_that_reads_no_answers_is_disconnected(harness):
    """An authenticated client requests a hundred megabytes and reads nothing: the server disconnects it before it has
    buffered them."""
    member = harness.cluster.groups[GID][0]
    async with harness.clerk_with(harness.by_certificate("client-web")) as clerk:
        await clerk.put("web/large", CANARY * 40_000, timeout=TIMEOUT_SECONDS)
    before = harness.memory(member)

    def received():
        connection = connect_tls(member, tls_context(harness.folder, "client-web"))
        connection.sendall(GREETING + b"".join(call(n, b"get", text("web/large")) for n in range(1, 251)))
        return connection

    async with harness.other_clients_served():
        connection = await harness.in_thread(received)

        async def cut():
            return "bytes of answers unread" in harness.new_log(
                member
            ) or "does not read its answers" in harness.new_log(member)

        await harness.wait_until(cut)
        assert len(await harness.in_thread(read_all, connection)) < 64 * MIB
    assert harness.memory(member) - before < 128 * MIB


# ── renewal ────────────────────────────────────────────────────────────────────────────────────────


@process_test
async def test_certificates_are_renewed_while_a_server_runs(harness):
    """New connections get the new certificate, old ones stay open; incomplete files are ignored."""
    member = harness.cluster.groups[GID][2]
    new = harness.make_certificate(Identity(LABEL, "group", "100/3"))
    certificate, key, authority = (harness.folder / name for name in ("group-100-3.pem", "group-100-3.key", "ca.pem"))
    context = tls_context(harness.folder, "client-web")

    def serial():
        with closing(connect_tls(member, context)) as connection:
            return connection.getpeercert()["serialNumber"]

    def greeted():
        connection = connect_tls(member, context)
        connection.sendall(GREETING)
        received = b""
        while not received.endswith(banana.encode(6)):  # the version of the protocol
            received += connection.recv(4096)
        return connection

    def put(file, content):
        new_file = file.with_suffix(".new")
        new_file.write_bytes(content)
        shutil.copymode(file, new_file)
        os.replace(new_file, file)

    async with harness.other_clients_served():
        first = await harness.in_thread(serial)
        old_connection = await harness.in_thread(greeted)
        put(key, (new / key.name).read_bytes())  # does not match the certificate yet
        assert await harness.in_thread(serial) == first
        put(certificate, (new / certificate.name).read_bytes())

        async def renewed():
            return await harness.in_thread(serial) != first

        await harness.wait_until(renewed)
        second = await harness.in_thread(serial)
        originals = {file: file.read_bytes() for file in (certificate, key, authority)}
        for file, content in originals.items():
            put(file, content[: len(content) // 2])
        deadline = harness.reactor.seconds() + 1.2
        while harness.reactor.seconds() < deadline:
            assert await harness.in_thread(serial) == second
            await harness.sleep(0.1)
        for file, content in originals.items():
            put(file, content)

        def ping():
            with closing(old_connection):
                old_connection.sendall(call(1, b"wire_ping"))
                return old_connection.recv(4096)

        assert await harness.in_thread(ping)
