"""The commands ``certs``, ``user`` and ``audit``."""

import json
from pathlib import Path

import pytest
from twisted.internet.defer import succeed

from tests.cli.fake_command_line import CommandLine
from tests.support.certificates import Certificates
from twisted_kv.listeners.redis.execution.channels import PREFIX as CHANNELS
from twisted_kv.operations.admin import passwords
from twisted_kv.operations.admin.app_permissions import app_prefixes
from twisted_kv.settings.client_environment import CredentialsFile
from twisted_kv.state_machine.audit import Record, encode_record, record_hash
from twisted_kv.state_machine.controller_commands import Audited
from twisted_kv.state_machine.users import User, Users, Verifier
from twisted_kv.transport import scram


@pytest.fixture(autouse=True)
def current_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "wait_for_servers", lambda *_: succeed(True))


def user_call(command_line: CommandLine) -> dict[str, object]:
    _, call = command_line.calls
    command_line.calls.clear()
    assert call[:2] == ("set_user", "bob")
    found: dict[str, object] = call[2]
    return found


def test_certificates_for_a_cluster(command_line: CommandLine, tmp_path: Path) -> None:
    out = tmp_path / "certs"
    status, output, _ = command_line.run("certs", "--out", str(out), "--label", "prod", "node/1", "admin/alice")
    assert status == 0
    assert output.decode().split() == [
        str(out / f"{name}.{end}") for name in ("ca", "node-1", "admin-alice") for end in ("key", "pem")
    ]
    status, output, _ = command_line.run("certs", "--out", str(out), "--label", "prod", "node/1")
    assert (status, output) == (0, b"node/1 is there already\n")
    status, output, error = command_line.run("certs", "--out", str(out), "--label", "test", "client/new", "admin/alice")
    assert (status, output) == (1, b"") and "for twisted-kv://prod/admin/alice" in error
    assert not (out / "client-new.pem").exists()
    status, output, error = command_line.run("certs", "--out", str(out), "nobody")
    assert (status, output) == (1, b"") and error.count("\n") == 1


def test_expired_certificates_are_renewed_on_request(command_line: CommandLine, tmp_path: Path) -> None:
    out = tmp_path / "certs"
    certificates = Certificates(out, age_days=400)
    certificates.of("node/1")
    certs = ("certs", "--out", str(out), "--label", "prod")
    status, output, error = command_line.run(*certs, "node/1", "admin/alice")
    assert status == 1 and b"admin-alice.pem" in output and b"node-1" not in output
    assert "node/1 is there already, and ended on " in error and "renew it with --renew" in error
    status, output, error = command_line.run(*certs, "--renew", "node/1")
    assert (status, output.decode().split(), error) == (0, [str(out / "node-1.key"), str(out / "node-1.pem")], "")
    assert command_line.run(*certs, "node/1")[:2] == (0, b"node/1 is there already\n")
    assert command_line.run(*certs, "--days", "25", "--renew", "node/1")[0] == 0
    status, output, _ = command_line.run(*certs, "node/1")
    assert status == 0 and b"node/1 is there already, and ends on " in output


def test_nothing_is_renewed_in_another_directory(command_line: CommandLine, tmp_path: Path) -> None:
    """It made a new authority, which nobody trusts."""
    out = tmp_path / "certs"
    status, output, error = command_line.run("certs", "--out", str(out), "--renew", "node/1")
    assert (status, output) == (1, b"") and f"no authority in {out}" in error and not out.exists()


def test_an_authority_that_expires_is_replaced(command_line: CommandLine, tmp_path: Path) -> None:
    out = tmp_path / "certs"
    certs = ("certs", "--out", str(out), "--label", "prod")
    Certificates(out, age_days=3500)
    status, _, error = command_line.run(*certs, "node/1")
    assert status == 0 and "warning: the authority ends on " in error
    assert command_line.run(*certs, "--new-authority")[0] == 0
    status, output, error = command_line.run(*certs, "--drop-old-authority")
    assert (status, output) == (1, b"") and "issued by the old authority: " in error and "node-1.pem: renew" in error
    assert command_line.run(*certs, "--renew", "--drop-old-authority", "node/1")[::2] == (0, "")
    Certificates(tmp_path / "expired", age_days=4000)
    status, output, error = command_line.run("certs", "--out", str(tmp_path / "expired"), "node/1")
    assert (status, output) == (1, b"") and "create a new one with --new-authority" in error


def test_certs_without_names_is_a_usage_error(command_line: CommandLine, tmp_path: Path) -> None:
    for words in ((), ("--new-authority", "--drop-old-authority")):
        status, output, error = command_line.run("certs", "--out", str(tmp_path / "certs"), *words)
        assert (status, output, error.count("\n")) == (2, b"", 1)
    assert not (tmp_path / "certs").exists()


def test_rights_are_replaced_by_those_given(command_line: CommandLine) -> None:
    assert command_line.run("user", "set", "bob", "--reads", "a/", "--reads", "", "--writes", "a/")[0] == 0
    call = user_call(command_line)
    assert call["reads"] == ("a/", "") and call["writes"] == ("a/",) and call["admin"] is False
    assert call["verifier"] is None and call["keep_secret"] is True
    command_line.run("user", "set", "bob", "--admin", "--no-secret")
    call = user_call(command_line)
    assert call["admin"] is True and call["verifier"] is None and call["keep_secret"] is False


@pytest.mark.parametrize(
    ("before", "lost"),
    [
        (User("bob", reads=("a/x", "b c/"), writes=("",)), "--reads 'b c/' --writes ''"),
        (User("bob", admin=True), "--admin"),
        (User("bob", reads=("a/x",)), None),
        (User("eve", admin=True), None),
    ],
)
def test_rights_that_are_taken_away_are_named(command_line: CommandLine, before: User, lost: str | None) -> None:
    command_line.answer = Users(1, (before,))
    warning = f"twisted-kv: warning: bob has only the rights given here, and no longer {lost}\n" if lost else ""
    assert command_line.run("user", "set", "bob", "--reads", "a/", "--writes", "a/") == (0, b"", warning)


@pytest.mark.parametrize("option", ["--reads", "--writes"])
def test_an_administrator_has_no_prefixes(command_line: CommandLine, option: str) -> None:
    """They would have no effect, although the user may have meant to restrict an administrator."""
    status, _, errors = command_line.run("user", "set", "bob", "--admin", option, "a/")
    assert (status, errors.count("\n"), command_line.calls) == (2, 1, []) and "excludes --reads and --writes" in errors


@pytest.mark.slow
def test_a_new_secret_is_printed_once_and_never_sent(command_line: CommandLine) -> None:
    status, out, _ = command_line.run("user", "set", "bob", "--new-secret")
    secret, call = out.decode().strip(), user_call(command_line)
    assert status == 0 and len(secret) >= 32 and secret not in repr(call)
    verifier = call["verifier"]
    assert scram.make_verifier(secret, verifier.salt) == verifier  # type: ignore[attr-defined]
    assert json.loads(command_line.run("user", "set", "bob", "--new-secret", "--json")[1])["secret"] != secret
    user_call(command_line)


def test_a_secret_from_a_file(command_line: CommandLine, tmp_path: Path) -> None:
    path = tmp_path / "secret"
    path.write_text("open sesame\n")
    assert command_line.run("user", "set", "bob", "--secret-from", str(path))[1] == b""
    verifier = user_call(command_line)["verifier"]
    assert scram.make_verifier("open sesame", verifier.salt) == verifier  # type: ignore[attr-defined]
    path.write_text("\n")
    status, _, errors = command_line.run("user", "set", "bob", "--secret-from", str(path))
    assert status == 1 and "holds no valid password" in errors
    assert command_line.run("user", "set", "bob", "--secret-from", str(tmp_path / "nowhere"))[0] == 1
    assert command_line.run("user", "set", "bob", "--secret-from", str(path), "--no-secret")[0] == 2


def test_an_application_gets_its_prefixes_in_addition_to_others(command_line: CommandLine) -> None:
    assert command_line.run("user", "set", "bob", "--app", "007", "--reads", "shared/")[0] == 0
    call = user_call(command_line)
    assert call["writes"] == app_prefixes("007") and call["reads"] == (*app_prefixes("007"), "shared/")


@pytest.mark.parametrize("words", [[""], ["a/b"], ["a}"], ["lock"], ["mapreduce"], ["shop", "--admin"]])
def test_an_application_name_that_could_grant_more_is_rejected(command_line: CommandLine, words: list[str]) -> None:
    status, _, errors = command_line.run("user", "set", "bob", "--app", *words)
    assert (status, errors.count("\n"), command_line.calls) == (2, 1, [])


@pytest.mark.slow
def test_an_edit_sends_only_the_changes(command_line: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "wait_for_servers", lambda *_: succeed(True))
    words = "--reads=a/", "--redis-prefix=é:", "--redis-db=2", "--remove-app=old", "--remove-writes=b/", "--rate=0"
    assert command_line.run("user", "edit", "bob", *words) == (0, b"", "")
    [sent] = [call[2] for call in command_line.calls if call[0] == "edit_user"]
    redis, old = ("redis:Ã©:", f"{CHANNELS}Ã©:", "{redis:2}"), app_prefixes("old")
    assert (sent["add_reads"], sent["add_writes"], sent["rate"]) == ((*redis, "a/"), redis, 0)
    assert (sent["remove_reads"], sent["remove_writes"]) == (old, (*old, "b/"))


@pytest.mark.parametrize("words", [[], ["--rate=-1"], ["--rate=fast"], ["--redis-db=99"], ["--remove-app=a/b"]])
def test_an_invalid_edit_is_a_usage_error(command_line: CommandLine, words: list[str]) -> None:
    assert command_line.run("user", "edit", "bob", *words)[0] == 2 and not command_line.calls


def test_only_a_generated_password_keeps_the_salt(command_line: CommandLine, tmp_path: Path) -> None:
    command_line.answer = Users(1, (User("bob", verifier=Verifier(b"s" * 16, 2, b"", b"")),))
    (tmp_path / "secret").write_text("chosen")
    for words, is_kept in ((["--new-secret"], True), (["--secret-from", str(tmp_path / "secret")], False)):
        assert command_line.run("user", "set", "bob", *words)[0] == 0
        assert (user_call(command_line)["verifier"].salt == b"s" * 16) == is_kept  # type: ignore[attr-defined]


@pytest.mark.slow
def test_a_rotation_does_not_replace_the_file_of_another_user(command_line: CommandLine, tmp_path: Path) -> None:
    file, text = tmp_path / "root.toml", CredentialsFile(("tls:a:1",), "root", "secret", authority="PEM").text
    file.write_text(text)
    status, _, errors = command_line.run("user", "rotate", "bob", "--out", str(file))
    assert status == 1 and "belongs to another user" in errors and file.read_text() == text
    assert [call[0] for call in command_line.calls] == ["_users"]


def test_user_set_waits_for_the_servers_after_it_has_written_the_password(
    command_line: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program that starts right afterward would otherwise be rejected by a group that lags."""
    seen = []

    async def wait_in_vain(*_: object) -> bool:
        seen.append((command_line.calls[-1][0], bool(command_line.capture.readouterr().out)))
        return False

    monkeypatch.setattr(passwords, "wait_for_servers", wait_in_vain)
    status, _, errors = command_line.run("user", "set", "bob", "--new-secret")
    assert seen == [("set_user", True)] and status == 0 and "may not know this change yet" in errors


def test_list_users(command_line: CommandLine) -> None:
    command_line.answer = Users(7, (User("bob", reads=("a/", "b/"), writes=()), User("root", admin=True)))
    assert command_line.run("user", "list")[1].decode() == "bob: reads 'a/', 'b/'; writes nothing\nroot: all rights\n"
    listed = json.loads(command_line.run("user", "list", "--json")[1])
    assert listed["version"] == 7 and listed["users"][0]["reads"] == ["a/", "b/"]


def test_remove_a_user(command_line: CommandLine) -> None:
    """If there is none, a warning is printed, for it may be a typing error; the exit status is 0."""
    command_line.answer = Users(7, (User("bob"),))
    assert command_line.run("user", "remove", "bob") == (0, b"", "")
    assert command_line.calls[-1][:2] == ("remove_user", "bob")
    status, out, errors = command_line.run("user", "remove", "bbo")
    assert (status, out) == (0, b"")
    assert errors == "twisted-kv: warning: there was no user 'bbo'\n"
    assert command_line.calls[-1][:2] == ("remove_user", "bbo")


def records() -> list[str]:
    texts: list[str] = []
    for number in (1, 2, 3):
        previous = record_hash(texts[-1]) if texts else ""
        texts.append(encode_record(Record(number, 0.0, "admin:alice", "leave 1", "done", number, previous)))
    return texts


def test_the_audit_log(command_line: CommandLine) -> None:
    command_line.answer = Audited(tuple(records()), 3)
    status, out, errors = command_line.run("audit", "--last", "3")
    assert (status, errors) == (0, "")
    assert out.decode().splitlines()[0] == "1 1970-01-01 00:00:00+00:00 admin:alice: leave 1: done"
    assert command_line.calls[-1][:3] == ("audit", -3, 3)
    assert json.loads(command_line.run("audit", "--json")[1])["records"][2]["caller"] == "admin:alice"


def test_an_altered_audit_record_is_reported(command_line: CommandLine) -> None:
    first, *others = records()
    command_line.answer = Audited((first.replace("leave 1", "leave 2"), *others), 3)
    status, _, errors = command_line.run("audit")
    assert status == 1 and "record 2 does not have the hash of the one before it" in errors
    assert json.loads(command_line.run("audit", "--json")[1])["broken_at"] == 2


@pytest.mark.parametrize(
    "words",
    [
        ["--user", "bob", "get", "k"],
        ["--tls-cert", "x", "get", "k"],
        ["--tls-ca", "/nowhere.pem", "get", "k"],
        ["--tls-ca", "/nowhere.pem", "--user", "bob", "get", "k"],
    ],
)
def test_invalid_credentials_are_reported_in_one_line(command_line: CommandLine, words: list[str]) -> None:
    status, out, errors = command_line.run(*words)
    assert (status, out, command_line.made) == (1, b"", [])
    assert errors.count("\n") == 1


def test_certs_fails_if_an_existing_certificate_lacks_a_host(command_line: CommandLine, tmp_path: Path) -> None:
    words = ["certs", "--out", str(tmp_path), "group/100/2", "client/web", "--host"]
    assert [command_line.run(*words, "10.0.0.1")[0] for _ in range(2)] == [0, 0]
    status, _, error = command_line.run(*words, "10.0.0.4")
    assert status == 1 and "group/100/2 is there already, and is not valid for 10.0.0.4" in error
    assert [command_line.run(*words, "10.0.0.4", *more)[0] for more in (["--renew"], [])] == [0, 0]
