"""Secrets and users' data stay out of the process list, and out of files that other users can read."""

import os
import socket
import stat
import subprocess
from pathlib import Path

import pytest

from tests.support.real_processes import COMMAND, LIMIT_SECONDS, wait_until
from twisted_kv.operations.admin.local_cluster import free_ports
from twisted_kv.operations.hosts.tokens import JoinToken
from twisted_kv.server.host import Options

TOKEN = JoinToken(("tcp:127.0.0.1:7000",), "0123456789ab", b"", "secret").text
linux = pytest.mark.skipif(not Path("/proc/self/mem").exists(), reason="needs Linux")


def arguments_of(process):
    return Path(f"/proc/{process.pid}/cmdline").read_text()


@pytest.mark.parametrize(("words", "token"), [([], TOKEN), (["--join", "other"], "other"), (["--join-file=f"], None)])
def test_a_host_takes_its_token_from_the_environment(tmp_path, monkeypatch, words, token):
    monkeypatch.setenv("TWISTED_KV_JOIN", TOKEN)
    (options := Options()).parseOptions(["--data", str(tmp_path), *words])
    assert options.settings.join_token == token and "TWISTED_KV_JOIN" not in os.environ


@linux
@pytest.mark.process
def test_a_host_removes_its_token_from_the_process_list(real_servers):
    gateway, port = free_ports(2)
    token = JoinToken((f"tcp:127.0.0.1:{gateway}",), "0123456789ab", b"", "secret").text
    host = real_servers.spawn("host", "kv-host", "--data=host", f"--port={port}", "--servers=0", f"--join={token}")
    wait_until(lambda: " starts" in real_servers.log("host"), "the host has read its options")
    assert "--data=host" in arguments_of(host) and token[4:] not in arguments_of(host)


@linux
@pytest.mark.process
@pytest.mark.parametrize(("login", "variable"), [(":sesame@", "ignored"), ("", "sesame")])
def test_copy_redis_keeps_its_passwords_out_of_the_process_list(monkeypatch, login, variable):
    monkeypatch.setenv("TWISTED_KV_TARGET_PASSWORD", variable)
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(LIMIT_SECONDS)
        url = f"redis://{login}127.0.0.1:{server.getsockname()[1]}"
        with subprocess.Popen([*COMMAND, "copy-redis", url, url], stderr=subprocess.DEVNULL) as command:
            with server.accept()[0] as connection:
                assert b"sesame" in connection.recv(1000)
                assert "copy-redis" in arguments_of(command) and "sesame" not in arguments_of(command)
            command.kill()


@pytest.mark.process
def test_other_users_cannot_read_dumps_and_passwords(kv_store, tmp_path):
    script = """umask 022; touch older
        "$@" dump new && "$@" dump older && "$@" dump > redirected && "$@" user set bob --new-secret > password
        "$@" get key > ordinary"""
    command = ["sh", "-ec", script, "sh", *COMMAND, "-c", kv_store.endpoint]
    (folder := tmp_path / "output").mkdir()
    subprocess.run(command, cwd=folder, check=True)
    modes = {file.name: stat.S_IMODE(file.stat().st_mode) for file in folder.iterdir()}
    assert modes == {"new": 0o600, "older": 0o640, "redirected": 0o640, "password": 0o640, "ordinary": 0o644}
