"""No command deletes or overwrites a file that it has not written."""

import datetime
import errno
import fcntl
import io
import os
import resource
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from twisted.internet.defer import ensureDeferred
from twisted.logger import capturedLogs

from twisted_kv.cli.command_groups import cli
from twisted_kv.cli.commands import security
from twisted_kv.errors import CommandRefused, StartRefused
from twisted_kv.operations.admin import certs
from twisted_kv.operations.hosts.certificates import HostCertificates
from twisted_kv.operations.hosts.host_directory import HostDirectory, InitRequest
from twisted_kv.operations.hosts.messages import Assignment
from twisted_kv.operations.hosts.supervisor import HostRecord
from twisted_kv.replica.membership.fencing import EXCLUDED_FACT
from twisted_kv.simulation.runner import campaign
from twisted_kv.state_machine.hosts import HostAddress, HostRow, PlacementSettings, ServerRow
from twisted_kv.state_machine.members import MEMBERSHIP_FACT, Membership, formed_members
from twisted_kv.storage import read_only
from twisted_kv.storage.directory import open_directory

ROW = HostRow("a", "", HostAddress("tls", "10.0.0.1", 7000)).with_server(0, 1, "raft")
SERVER = ServerRow(1, 2, 2)
TEXT = "kept by the operator"


def put(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        (directory / name).write_text(TEXT)


def kept(directory):
    return sorted(path.name for path in directory.rglob("*") if path.is_file() and path.read_bytes() == TEXT.encode())


def make_replica(path):
    open_directory(str(path), synchronous="OFF", ballast_bytes=0).close()


def test_a_new_host_refuses_certificates_that_no_host_has_written(tmp_path):
    put(tmp_path, "tls/ca.key", "tls/host.key")
    with pytest.raises(StartRefused, match="has not written the files there: move them out"):
        HostCertificates(tmp_path / "tls").found(ROW, "shop", None)
    assert kept(tmp_path) == ["ca.key", "host.key"]


def test_a_host_begins_anew_after_a_crash_and_deletes_only_its_own_certificates(tmp_path):
    certificates = HostCertificates(tmp_path)
    certificates.found(ROW, "shop", None)
    put(tmp_path, "client-bob.key")
    certificates.found(ROW, "shop", None)
    certificates.delete()
    assert os.listdir(tmp_path) == ["client-bob.key"]


@pytest.mark.parametrize("damaged", ["host.pem", "admin.pem"])
def test_a_host_recognises_its_certificates_from_before_the_mark(tmp_path, damaged):
    certificates = HostCertificates(tmp_path)
    certificates.found(ROW, "shop", None)
    (tmp_path / ".kv-host").unlink()
    put(tmp_path, damaged)
    certificates.trust(b"another authority")
    assert sorted(os.listdir(tmp_path)) == [".kv-host", "ca.pem"]


def test_only_the_last_directory_that_has_differed_is_kept_and_it_is_not_taken_over(tmp_path):
    directory = HostDirectory(tmp_path)
    put(tmp_path, "mine.kept/log.sqlite")
    for server in (SERVER, ServerRow(1, 4, 2)):
        make_replica(tmp_path / server.name)
        directory.mark_differed(server)
        HostDirectory(tmp_path).delete_server(server)
    directory.empty_trash()
    assert sorted(os.listdir(tmp_path)) == ["group-1-4.kept", "mine.kept"] and directory.find_replicas() == []
    directory.delete_kept()
    assert os.listdir(tmp_path) == ["mine.kept"]


@pytest.mark.parametrize(("current", "is_kept"), [("recovered", True), ("original", False), ("", False)])
def test_directories_that_a_recovery_has_left_out_are_never_deleted(tmp_path, current, is_kept):
    directory = HostDirectory(tmp_path)
    directory.save(HostRecord("secret", Assignment("cluster", ROW, identities={1: current})))
    membership = msgspec.json.encode(Membership(formed_members({2: "x"}, {}, "original"))).decode()
    for server in (SERVER, ServerRow(1, 4, 2), SERVER):
        with closing(open_directory(str(tmp_path / server.name), synchronous="OFF", ballast_bytes=0)) as opened:
            opened.log.bind({MEMBERSHIP_FACT: membership})
        directory.delete_server(server)
    directory.delete_kept()
    directory.empty_trash()
    assert len([*tmp_path.glob("*.kept/log.sqlite3")]) == 3 * is_kept and directory.find_replicas() == []


def test_a_directory_that_a_recovery_has_left_out_is_kept_even_if_it_cannot_be_opened(tmp_path):
    directory = HostDirectory(tmp_path)
    with closing(open_directory(str(tmp_path / SERVER.name), synchronous="OFF", ballast_bytes=0)) as locked:
        locked.log.bind({EXCLUDED_FACT: "recovered"})
        directory.delete_server(SERVER)
    make_replica(tmp_path / SERVER.name)
    directory.mark_differed(SERVER)
    directory.delete_server(SERVER)
    assert len(directory.kept_paths()) == 2
    directory.delete_kept()
    assert directory.kept_paths() == [tmp_path / "group-1-2.kept"]


def test_a_directory_is_kept_if_the_disk_cannot_say_whether_it_has_a_log(tmp_path, monkeypatch):
    make_replica(tmp_path / SERVER.name)
    stat = os.stat

    def fail_for_log(path, **options):
        if str(path).endswith(f"{SERVER.name}/log.sqlite3"):
            raise OSError(errno.EIO, "Input/output error")
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", fail_for_log)
    HostDirectory(tmp_path).delete_server(SERVER)
    assert (tmp_path / "group-1-2.kept" / "log.sqlite3").is_file()


@pytest.mark.parametrize("intact_bytes", [0, 10, 4096])
def test_a_directory_with_a_damaged_log_is_deleted(tmp_path, intact_bytes):
    make_replica(tmp_path / SERVER.name)
    log_file = tmp_path / SERVER.name / "log.sqlite3"
    content = log_file.read_bytes()
    log_file.write_bytes(content[:intact_bytes].ljust(len(content), b"x") if intact_bytes else b"")
    HostDirectory(tmp_path).delete_server(SERVER)
    assert not [*tmp_path.glob("group-*")]


def test_a_directory_is_deleted_although_no_file_can_grow(tmp_path):
    make_replica(tmp_path / SERVER.name)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        HostDirectory(tmp_path).delete_server(SERVER)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert not [*tmp_path.glob("group-*")]


def test_the_files_of_an_interrupted_backup_are_deleted(tmp_path):
    put(tmp_path, "backup.0123abcd.unfinished/shard-0001.jsonl.gz", "backup/notes")
    HostDirectory(tmp_path).empty_trash()
    assert kept(tmp_path) == ["notes"]


def test_only_the_files_of_a_server_are_deleted_with_it(tmp_path):
    make_replica(tmp_path / SERVER.name)
    make_replica(tmp_path / "group-7-1.0123abcd.deleted")
    put(tmp_path, "orders.deleted/lock", f"{SERVER.name}/notes", f"tls/{SERVER.name}.pem")
    with capturedLogs() as events:
        HostDirectory(tmp_path).delete_server(SERVER)
    assert [event["event"] for event in events] == ["directory_left"]
    HostDirectory(tmp_path).empty_trash()
    assert kept(tmp_path) == [f"{SERVER.name}.pem", "lock", "notes"] and not [*tmp_path.rglob("*.sqlite3")]


def test_a_link_to_another_disk_does_not_empty_that_disk(tmp_path):
    make_replica(tmp_path / "disk")
    put(tmp_path, "disk/backups/monday")
    (tmp_path / SERVER.name).symlink_to(tmp_path / "disk")
    HostDirectory(tmp_path).delete_server(SERVER)
    assert os.listdir(tmp_path) == ["disk"] and os.listdir(tmp_path / "disk") == ["backups"]


def test_a_directory_that_cannot_be_renamed_is_emptied_in_place(tmp_path, monkeypatch):
    """As a mount point."""

    def refuse(*_):
        raise OSError(errno.EBUSY, "Device or resource busy")

    make_replica(tmp_path / SERVER.name)
    monkeypatch.setattr(Path, "rename", refuse)
    monkeypatch.setattr(os, "rmdir", refuse)
    HostDirectory(tmp_path).delete_server(SERVER)
    assert os.listdir(tmp_path / SERVER.name) == []


def test_other_files_with_the_names_of_requests_are_kept(tmp_path):
    put(tmp_path, "init.json", "paused")
    directory = HostDirectory(tmp_path)
    for call in (directory.take_init_request, lambda: directory.request_init(InitRequest(PlacementSettings(), ""))):
        with pytest.raises(StartRefused, match="is not a request of twisted-kv host init"):
            call()
    with pytest.raises(CommandRefused, match="would be overwritten"), directory.pausing([SERVER.name]):
        pass
    assert kept(tmp_path) == ["init.json", "paused"]


def test_a_server_keeps_other_files_in_its_directory(tmp_path):
    put(tmp_path, "settings.toml.new", "lock", "ballast")
    with pytest.raises(StartRefused, match="ballast would be overwritten"):
        make_replica(tmp_path)
    (tmp_path / "ballast").rename(tmp_path / "moved")
    make_replica(tmp_path)
    assert kept(tmp_path) == ["lock", "moved", "settings.toml.new"]


def test_a_lock_on_another_disk_is_not_taken_for_that_of_a_directory(tmp_path, monkeypatch):
    (tmp_path / "lock").write_text("7\n")
    with open(tmp_path / "lock") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        (tmp_path / "lock").write_text(f"{os.getpid()}\n")
        assert read_only.process_with_lock(str(tmp_path)) == os.getpid()
    line = f"1: FLOCK  ADVISORY  WRITE 1 fff:ff:{(tmp_path / 'lock').stat().st_ino} 0 EOF"
    opener = lambda path, *mode, **_: io.StringIO(line) if path == "/proc/locks" else open(path, *mode)  # noqa: E731, SIM115
    monkeypatch.setattr(read_only, "open", opener, raising=False)
    assert read_only.process_with_lock(str(tmp_path)) is None


def test_commands_do_not_replace_files_of_other_programs(tmp_path):
    put(tmp_path, "admin-alice.key", "notes")
    refused = CliRunner().invoke(security.certs, ["--out", str(tmp_path), "admin/alice"])
    assert "admin-alice.key exists without a certificate" in refused.output
    with pytest.raises(CommandRefused, match="is another file than one of credentials"):
        CliRunner().invoke(cli, ["user", "set", "a", "--out", str(tmp_path / "notes")], catch_exceptions=False)
    with pytest.raises(campaign.CampaignError, match="is no campaign"):
        campaign.read(tmp_path / "notes")
    assert kept(tmp_path) == ["admin-alice.key", "notes"]


@pytest.mark.parametrize("is_edwards", [False, True])
def test_the_authority_of_another_program_signs_with_its_own_identifier_and_algorithm(tmp_path, is_edwards):
    key = ed25519.Ed25519PrivateKey.generate() if is_edwards else ec.generate_private_key(ec.SECP256R1())
    name, now = x509.Name.from_rfc4514_string("CN=other"), certs.utc_now()
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + datetime.timedelta(days=99))
    builder = builder.add_extension(x509.SubjectKeyIdentifier(b"its own"), critical=False)
    authority = builder.sign(key, None if is_edwards else hashes.SHA256())
    (tmp_path / "ca.pem").write_bytes(authority.public_bytes(serialization.Encoding.PEM))
    (tmp_path / "ca.key").write_bytes(certs.private_pem(key))
    HostCertificates(tmp_path / "tls").found(ROW, "shop", tmp_path)
    signed = x509.load_pem_x509_certificate((tmp_path / "tls" / "host.pem").read_bytes())
    signed.verify_directly_issued_by(authority)
    assert signed.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier == b"its own"


def renewed(path, row, days=0):
    """Return whether a host replaces its certificate when its clock is so many days ahead."""
    before = (path / "host.pem").read_bytes()
    certificates = HostCertificates(path, lambda: certs.utc_now() + datetime.timedelta(days=days))
    assert (
        ensureDeferred(certificates.renew(SimpleNamespace(record=SimpleNamespace(row=row), gateways=[]))).result is None
    )
    return (path / "host.pem").read_bytes() != before


def test_a_certificate_that_begins_in_the_future_is_replaced(tmp_path):
    HostCertificates(tmp_path).found(ROW, "shop", None)
    assert [renewed(tmp_path, ROW, days) for days in (15, 0, 0)] == [True, True, False]


def test_the_certificate_of_an_address_with_a_scope_is_kept(tmp_path):
    row = HostRow("a", "", HostAddress("tls", "fe80::1%eth0", 7000), servers=ROW.servers)
    HostCertificates(tmp_path).found(row, "shop", None)
    assert not renewed(tmp_path, row)
