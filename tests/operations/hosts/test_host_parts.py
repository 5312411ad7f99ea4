"""The parts of a host that need no process: tokens, files of credentials, certificates, and the checks at its start."""

import datetime
from types import SimpleNamespace

import msgspec
import pytest
from cryptography import x509
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UNSET
from msgspec.structs import replace
from twisted.internet import endpoints as twisted_endpoints
from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.internet.task import Clock

from twisted_kv.common.constants import PLACES_MAX
from twisted_kv.errors import BadRequest, StartRefused, Unavailable
from twisted_kv.operations.admin.certs import utc_now
from twisted_kv.operations.hosts import host_start
from twisted_kv.operations.hosts.certificates import HostCertificates
from twisted_kv.operations.hosts.host_directory import FoundReplica, HostDirectory, InitRequest
from twisted_kv.operations.hosts.messages import (
    ENROLL_REQUESTS,
    NAMES_CHARACTERS_MAX,
    Assignment,
    EnrollRequest,
    HostSummary,
    Overview,
    ReportAnswer,
    ServerReport,
    SupervisorReport,
)
from twisted_kv.operations.hosts.supervisor import RETRY_SECONDS, HostRecord, ProcessState, Supervisor
from twisted_kv.operations.hosts.tokens import JoinToken, parse_token
from twisted_kv.settings.client_environment import (
    CredentialsFile,
    read_credentials_file,
)
from twisted_kv.settings.connection import client_settings
from twisted_kv.settings.credentials import load_security
from twisted_kv.settings.server_settings import BadSettings, settings_from
from twisted_kv.state_machine.hosts import HostAddress, HostRow, PlacementSettings
from twisted_kv.transport.broker import UNAUTHENTICATED
from twisted_kv.transport.protocol import IAM, Iam
from twisted_kv.transport.tls import identity_of

TOKEN = JoinToken(("tls:10.0.0.1:7000",), "0123456789ab", bytes(32), "secret")
FIRST = HostRow("a", "", HostAddress("tls", "10.0.0.1", 7000)).with_server(0, 1, "raft")
SECOND = HostRow("b", "", HostAddress("tls", "kv2", 7000)).with_server(5, 2, "raft")


@given(st.integers(0, len(TOKEN.text)), st.integers(0, 9), st.text(max_size=9))
def test_a_changed_token_is_refused_without_being_shown(start, length, inserted):
    try:
        assert parse_token(TOKEN.text[:start] + inserted + TOKEN.text[start + length :]) == TOKEN
    except ValueError as error:
        assert TOKEN.text[10:30] not in str(error) and "token" in str(error)


def test_the_report_of_the_largest_host_needs_no_login(tmp_path):
    """It may run twice its places for a while."""
    servers = tuple(ServerReport(4000 + slot, 999, slot, "paxos", True) for slot in range(2 * PLACES_MAX))
    address = HostAddress("tls", "a" * 253, 65000)
    report = SupervisorReport(
        "i" * 16, "s" * 32, address, "z" * 64, 100, 2**40, servers, 2**50, 2**50, "c" * 32, "t" * 20
    )
    body = ENROLL_REQUESTS.encode(
        EnrollRequest(report, HostCertificates(tmp_path).public_key(), ("n" * (NAMES_CHARACTERS_MAX - 254),))
    )
    assert len(body) < UNAUTHENTICATED.bytes_max - 100


@pytest.fixture
def signer(tmp_path):
    certificates = HostCertificates(tmp_path / "first")
    certificates.found(FIRST, "shop", None)
    return certificates


def test_a_host_gets_the_names_of_its_row_and_the_key_of_the_authority_only_with_a_controller(signer, tmp_path):
    key = HostCertificates(tmp_path).public_key()
    answer = signer.sign_for(ReportAnswer(Assignment("c", SECOND)), key)
    names = [str(identity_of(x509.load_pem_x509_certificate(pem.encode()))) for pem in answer.certificates.values()]
    assert names == [f"twisted-kv://shop/{name}" for name in ("node/host-b", "admin/host-b", "group/5/2")]
    assert answer.authority_key == ""
    with_controller = SECOND.with_server(0, 2, "raft")
    assert "PRIVATE KEY" in signer.sign_for(ReportAnswer(Assignment("c", with_controller)), key).authority_key
    removed = replace(SECOND, state="removed")
    assert signer.sign_for(ReportAnswer(Assignment("c", removed)), key).certificates == {}
    with pytest.raises(ValueError, match="PEM"):
        signer.sign_for(ReportAnswer(Assignment("c", SECOND)), b"no key")


def test_certificates_are_renewed_after_ten_days_and_the_authority_goes_with_the_controller(signer, tmp_path):
    days, file = [0], signer.files("controller-1")[1]
    certificates = HostCertificates(tmp_path / "first", lambda: utc_now() + datetime.timedelta(days=days[0]))
    supervisor = SimpleNamespace(record=SimpleNamespace(row=FIRST), gateways=[])
    for days[0], is_renewed in ((9, False), (11, True), (12, False)):
        before = file.read_bytes()
        assert ensureDeferred(certificates.renew(supervisor)).result is None
        assert (file.read_bytes() != before) == is_renewed
    supervisor.record.row = replace(FIRST, servers=())
    ensureDeferred(certificates.renew(supervisor))
    assert not (tmp_path / "first" / "ca.key").exists()


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_one_variable_gives_a_client_addresses_and_login(signer, tmp_path, monkeypatch, encoding, newline):
    content = CredentialsFile(("tls:a:7000",), "shop", 'pä"ss\\', "shop", signer.files("host")[0].read_text())
    (tmp_path / "app.toml").write_text(content.text, encoding=encoding, newline=newline)
    monkeypatch.setenv("TWISTED_KV_CREDENTIALS", str(tmp_path / "app.toml"))
    endpoints, credentials = client_settings(None, None).find_store()
    assert endpoints == ("tls:a:7000",) and (credentials.user, credentials.secret) == ("shop", 'pä"ss\\')
    assert load_security(credentials).authorities() == content.authority


@pytest.mark.parametrize("text", ["", "controllers = 5", "-----BEGIN CERTIFICATE-----"])
def test_another_file_is_refused_as_credentials(tmp_path, text):
    (tmp_path / "file").write_text(text)
    with pytest.raises(BadRequest, match="is not a file that twisted-kv user set --out has written"):
        read_credentials_file(str(tmp_path / "file"))


def start_of(tmp_path, **options):
    directory = HostDirectory(tmp_path)
    start = host_start.HostStart(settings_from("host", {"data": str(tmp_path), **options}, {}), directory, Clock())
    results = []
    ensureDeferred(start.find_record()).addBoth(results.append)
    return results


def test_without_the_extra_a_host_refuses_any_address_but_loopback(tmp_path, monkeypatch):
    monkeypatch.setattr(host_start, "_has_tls", lambda: False)
    [failure] = start_of(tmp_path, address="10.0.0.1")
    assert failure.check(StartRefused) and "pip install 'twisted-kv[tls]'; give --insecure" in failure.value.text


@pytest.fixture
def free_ports(monkeypatch):
    monkeypatch.setattr(host_start.socket, "create_server", lambda *_, **__: SimpleNamespace(close=lambda: None))


@pytest.mark.usefixtures("free_ports")
def test_without_the_extra_the_token_of_a_cluster_with_tls_is_not_called_damaged(tmp_path, monkeypatch):
    monkeypatch.setattr(host_start, "_has_tls", lambda: False)
    monkeypatch.delattr(twisted_endpoints, "optionsForClientTLS")  # as Twisted is without pyOpenSSL
    [failure] = start_of(tmp_path, join=replace(TOKEN, gateways=("tls:127.0.0.2:7000",)).text)
    assert failure.check(StartRefused) and failure.value.text.startswith("this cluster uses TLS. TLS needs pyOpenSSL")


@pytest.mark.usefixtures("free_ports")
def test_a_name_that_tls_cannot_verify_is_refused(tmp_path):
    """The servers of all other hosts would refuse to start with this name among their peers."""
    [failure] = start_of(tmp_path, address="kv_2")
    assert failure.check(StartRefused) and "--address kv_2 cannot be used" in failure.value.text
    assert start_of(tmp_path, address="kv_2", insecure=True) == []


@pytest.mark.parametrize(
    ("address", "message"),
    [("0.0.0.0", "others cannot connect"), ("kv1:7000", "the port is set by --port"), ("10.0.0.256", "neither an IP")],
)
def test_wrong_addresses(address, message):
    with pytest.raises(BadSettings, match=message):
        settings_from("host", {"data": "d", "address": address}, {})


def test_the_directory_of_a_single_server_is_no_host(tmp_path):
    (tmp_path / "log.sqlite3").touch()
    with pytest.raises(StartRefused, match="move it into an empty directory"):
        HostDirectory(tmp_path).open()


@pytest.mark.parametrize(
    ("zones", "survives_zone", "warns"),
    [("abc", True, True), ("aabc", True, False), ("abcd", True, False), ("abb", False, False), ("   ", None, False)],
)
def test_removing_the_last_host_of_one_of_three_zones_is_warned_of(zones, survives_zone, warns):
    hosts = [HostSummary("", str(id), "", zone.strip(), 1, "active", 0, 0, 0, ()) for id, zone in enumerate(zones)]
    overview = Overview("", PlacementSettings(), tuple(hosts), (), 1, survives_zone, ())
    assert ("no longer survive the failure of a whole zone" in overview.zone_warning({"0"})) == warns


def test_a_host_learns_from_its_own_controller_where_the_leader_has_moved():
    """After all addresses have changed, the others contact this host, and it has nobody else to ask."""
    moved, asked, clock = "tls:10.9.9.2:7001", [], Clock()

    def call_leader(endpoints, *_):
        asked.append(endpoints)
        return fail(Unavailable("none of them leads"))

    def answer_who(endpoint, *_):
        assert endpoint == FIRST.address.endpoint(FIRST.servers[0].slot)
        return succeed(IAM.encode(Iam(0, 1, "x", "c", voters=((1, "tls:old:7001"), (2, moved)))))

    record = HostRecord("", Assignment("c", FIRST, {0: {1: "tls:old:7001", 2: "tls:former:7001"}}))
    servers = SimpleNamespace(
        run=lambda *_: None,
        state=lambda _: ProcessState(True),
        free_bytes=lambda: (0, 0),
        usage=lambda: None,
        time_sync=Deferred,
    )
    supervisor = Supervisor(record, lambda _: None, servers, None, clock)
    ensureDeferred(supervisor.run(SimpleNamespace(call=answer_who), call_leader, lambda: succeed(None)))
    clock.advance(RETRY_SECONDS)
    assert asked == [("tls:10.0.0.1:7001", "tls:former:7001"), ("tls:10.0.0.1:7001", moved)]


@pytest.mark.usefixtures("free_ports")
def test_a_host_cannot_join_through_itself(tmp_path):
    """The first host has lost its disk, and is started with the token of host init."""
    token = JoinToken(("tcp:127.0.0.1:7000",), "0123456789ab", b"", "secret")
    [failure] = start_of(tmp_path, join=token.text)
    assert failure.check(StartRefused) and "the token names no other host" in failure.value.text


@pytest.mark.usefixtures("free_ports")
def test_a_cluster_that_is_taken_over_keeps_its_number_of_shards(tmp_path, monkeypatch):
    controller = FoundReplica(tmp_path / "controller", 0, 1, "raft", "0123456789ab")
    monkeypatch.setattr(HostDirectory, "find_replicas", lambda *_: [controller])
    HostDirectory(tmp_path).request_init(InitRequest(PlacementSettings(), "label", {"shards": 7}, ""))
    [failure] = start_of(tmp_path)
    assert failure.check(StartRefused) and "whose --shards cannot be changed" in failure.value.text
    assert HostDirectory(tmp_path).load() is None


@pytest.mark.usefixtures("free_ports")
@pytest.mark.parametrize(
    ("given", "options", "adopts", "groups"),
    [
        ({}, {}, False, "auto"),
        ({}, {"servers": 2}, False, UNSET),
        ({}, {}, True, UNSET),
        ({"groups": "auto"}, {"servers": 2}, True, "auto"),
        ({"groups": 3}, {}, False, 3),
    ],
)
def test_auto_is_the_default_only_for_a_new_cluster_without_servers(
    tmp_path, monkeypatch, given, options, adopts, groups
):
    controller, saved = FoundReplica(tmp_path / "controller", 0, 1, "raft", "0123456789ab"), []
    monkeypatch.setattr(HostDirectory, "find_replicas", lambda *_: [controller] * adopts)
    monkeypatch.setattr(host_start.HostStart, "save", lambda _, record: saved.append(record))
    HostDirectory(tmp_path).request_init(InitRequest(PlacementSettings(**given), "label"))
    start_of(tmp_path, **options)
    assert [record.initial_settings.groups for record in saved] == [groups]


def test_the_initial_settings_keep_their_stored_name():
    record = HostRecord("", Assignment("c", FIRST), PlacementSettings(5))
    assert msgspec.to_builtins(record)["founding"]["replicas"] == 5
