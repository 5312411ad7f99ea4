"""A host keeps its options, listens where its name points, and ends only when it cannot go on."""

import errno
import socket
from types import SimpleNamespace

import pytest
from cryptography import x509
from msgspec.structs import replace
from twisted.internet.defer import Deferred, ensureDeferred, maybeDeferred, succeed
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from twisted_kv.errors import StartRefused
from twisted_kv.operations.admin.certs import names_exactly
from twisted_kv.operations.hosts import host_start
from twisted_kv.operations.hosts.certificates import HostCertificates
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.operations.hosts.host_options import host_settings
from twisted_kv.operations.hosts.messages import Assignment, ReportAnswer, as_answer
from twisted_kv.operations.hosts.supervisor import RETRY_SECONDS, HostRecord, ProcessState, Supervisor
from twisted_kv.operations.hosts.tokens import JoinToken
from twisted_kv.state_machine.hosts import HostAddress, HostRow

TOKEN = JoinToken(("tcp:127.0.0.2:7000",), "0123456789ab", b"", "secret")
ROW = HostRow("a", "", HostAddress("tcp", "127.0.0.1", 7000)).with_server(0, 1, "raft")
RECORD = HostRecord("", Assignment(TOKEN.cluster, ROW))


@pytest.fixture(autouse=True)
def no_ports_or_threads(monkeypatch):
    monkeypatch.setattr(host_start.socket, "create_server", lambda *_, **__: SimpleNamespace(close=lambda: None))
    monkeypatch.setattr(host_start, "deferToThreadPool", lambda _, pool, *call: maybeDeferred(*call))


def start_in(path, config=None, **given):
    clock = Clock()
    clock.getThreadPool = lambda: None
    settings = host_settings(
        {name.replace("_", "-"): raw for name, raw in given.items()} | {"data": str(path)}, config or {}
    )
    return host_start.HostStart(settings, HostDirectory(path), clock), settings, clock


def results_of(call):
    results = []
    ensureDeferred(call).addBoth(results.append)
    return results


def restart(path, config=None, **given):
    start, settings, _ = start_in(path, config, **given)
    [result] = results_of(start.find_record())
    return settings if isinstance(result, tuple) else result.raiseException()


def test_a_restart_has_the_options_of_the_last_start_until_they_are_replaced_or_forgotten(tmp_path):
    HostDirectory(tmp_path).save(RECORD)
    restart(tmp_path, {"round-trip-ms": 300}, redis="tcp:6379", web="tcp:9100", insecure=True)
    settings = restart(tmp_path)
    assert (settings.redis, settings.web, settings.round_trip_ms) == ("tcp:6379", "tcp:9100", 300)
    with pytest.raises(StartRefused, match="--etcd tcp:2379 can be reached from other machines"):
        restart(tmp_path, etcd="tcp:2379")
    restart(tmp_path, {"web": "none", "round-trip-ms": 200})
    settings = restart(tmp_path)
    assert (settings.redis, settings.web, settings.etcd, settings.round_trip_ms) == ("tcp:6379", None, None, 200)


@pytest.mark.parametrize("text", [TOKEN.text[:40], replace(TOKEN, cluster="other").text, "\0" * 10_000], ids=len)
def test_a_member_ignores_a_file_without_a_token_of_its_cluster(tmp_path, text):
    HostDirectory(tmp_path).save(RECORD)
    (tmp_path / "token").write_text(text)
    with capturedLogs() as events:
        restart(tmp_path, join_file=str(tmp_path / "token"))
    assert [event["event"] for event in events] == ["token_ignored"]
    restart(tmp_path, join=TOKEN.text[:40])


def test_a_new_host_waits_until_a_damaged_or_refused_token_is_replaced(tmp_path):
    file = tmp_path / "token"
    file.write_text(TOKEN.text[:40])
    start, _, clock = start_in(tmp_path, join_file=str(file))
    for token in (TOKEN, replace(TOKEN, secret="newer")):
        results = results_of(start.find_record())
        clock.advance(1)
        assert not results
        file.write_text(token.text)
        clock.advance(1)
        assert results[0][1] == token
        start.give_up_token(StartRefused("the token has expired"))
    with pytest.raises(StartRefused, match="has expired"):
        start_in(tmp_path, join=TOKEN.text)[0].give_up_token(StartRefused("the token has expired"))


@pytest.mark.parametrize(
    ("families", "suffix"), [([socket.AF_INET6], r":interface=\:\:"), ([socket.AF_INET6, socket.AF_INET], "")]
)
def test_a_host_listens_where_its_name_points_once_that_is_known(tmp_path, monkeypatch, families, suffix):
    start, _, clock = start_in(tmp_path, address="kv1", web="tcp:9100", redis="tcp:6379:interface=127.0.0.1")

    def look_up(*_):
        if not clock.seconds():
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return [(family,) for family in families]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    results = results_of(start.resolve_address())
    clock.advance(1)
    assert (results[0].web, results[0].redis) == (f"tcp:9100{suffix}", "tcp:6379:interface=127.0.0.1")
    assert start.listen_endpoint(HostAddress("tls", "kv1", 7000), 2) == f"tcp:7002{suffix}"


def test_a_host_that_cannot_store_its_row_keeps_running_the_last_one():
    clock, running, disk = Clock(), set(), []
    answer = as_answer(ReportAnswer(Assignment(TOKEN.cluster, replace(ROW.with_server(1, 1, "raft"), version=1))))

    def save(record):
        if not clock.seconds():
            raise OSError(errno.ENOSPC, "No space left on device")
        disk.append(record)

    state = ProcessState(is_starting=True)
    servers = SimpleNamespace(
        run=lambda row, _: running.add(row.name),
        state=lambda _: state,
        free_bytes=lambda: (0, 0),
        usage=lambda: None,
        time_sync=Deferred,
    )
    supervisor = Supervisor(replace(RECORD, options={"web": "tcp:9100"}), save, servers, None, clock)
    results = results_of(supervisor.run(None, lambda *_: succeed(answer), lambda: succeed(None)))
    assert "No space left" in supervisor.problem and running == {"controller-1"}
    clock.pump([RETRY_SECONDS] * 2)
    assert not results and running == {"controller-1", "group-1-1"} and disk[0].options == {"web": "tcp:9100"}


def renew(certificates):
    assert results_of(certificates.renew(SimpleNamespace(record=RECORD, gateways=[]))) == [None]


def test_a_damaged_key_of_the_authority_does_not_end_a_host(tmp_path):
    HostCertificates(tmp_path).found(ROW, "shop", None)
    (tmp_path / "ca.key").write_text("")
    certificates = HostCertificates(tmp_path, names=("kv.example.org",))
    with capturedLogs() as events:
        renew(certificates)
        renew(certificates)
    assert [event["event"] for event in events] == ["renewal_failed"]


def test_the_certificate_of_the_host_follows_its_further_names(tmp_path):
    HostCertificates(tmp_path).found(ROW, "shop", None)
    for names in (("kv.example.org", "10.9.9.9"), ()):
        renew(HostCertificates(tmp_path, names=names))
        for file, further in (("host.pem", names), ("controller-1.pem", ())):
            certificate = x509.load_pem_x509_certificate((tmp_path / file).read_bytes())
            assert names_exactly(certificate, ["127.0.0.1", "localhost", *further])


@pytest.mark.parametrize("given", [{}, {"join": TOKEN.text}])
def test_a_removed_host_that_is_started_again_neither_ends_nor_joins(tmp_path, given):
    """Docker restarts a container whatever its exit status is."""
    HostDirectory(tmp_path).save(RECORD.with_row(state="removed"))
    start, _, clock = start_in(tmp_path, **given)
    results = results_of(start.find_record())
    clock.pump([1] * 100)
    assert not results and start.is_removed
