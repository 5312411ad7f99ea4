"""Access is taken back as docs/operate/security.md says, on real hosts."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.real_hosts import LIMIT_SECONDS, RealHosts, wait_until
from twisted_kv import KVError
from twisted_kv.blocking import Clerk
from twisted_kv.operations.admin.certs import Authority
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.operations.hosts.tokens import parse_token
from twisted_kv.settings.credentials import Credentials
from twisted_kv.transport.tls import Identity

PAGE = (Path(__file__).resolve().parents[3] / "docs" / "operate" / "security.md").read_text()

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has more than one address of loopback"),
]


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with RealHosts(tmp_path) as hosts:
        yield hosts


ASK_ALL = """
import sys
from twisted.internet import task
from twisted_kv.settings.credentials import Credentials, load_security
from twisted_kv.transport.network import PBNetwork
from twisted_kv.transport.protocol import WHO, WHO_REQUEST, Who

async def main(reactor, keys, names, *endpoints):
    for name in names.split():
        security = load_security(Credentials(f"{keys}/ca.pem", f"{keys}/{name}.pem", f"{keys}/host.key"))
        network = PBNetwork(reactor, security=security)
        for endpoint in endpoints:
            try:
                await network.call(endpoint, WHO, WHO_REQUEST.encode(Who()), 60)
                print("accepted")
            except Exception as error:
                print("revoked" if "is revoked" in str(error) else f"{endpoint} failed: {error!r}")
        await network.close()

task.react(main, sys.argv[1:])
"""


def answers(hosts, keys, *numbers):
    """Return how the hosts and all their servers answer to each certificate in a directory."""
    names = " ".join(path.stem for path in keys.glob("*.pem") if path.stem != "ca")
    ports = [(number, 7000 + slot) for number in numbers for slot in slots_of(hosts, number)]
    endpoints = [f"tls:{hosts.address(number)}:{port}" for number, port in ports]
    return {*subprocess.check_output([sys.executable, "-c", ASK_ALL, keys, names, *endpoints], text=True).splitlines()}


def all_answers(hosts, keys, *numbers):
    """Ask until all servers answer, since one may be starting or leaving. Return the answers of all attempts."""
    seen = set()

    def ask():
        seen.update(found := answers(hosts, keys, *numbers))
        return found <= {"accepted", "revoked"}

    wait_until(ask, "all servers answer")
    return seen & {"accepted", "revoked"}


def slots_of(hosts, number):
    return [0, *[server.slot for server in HostDirectory(hosts.data(number)).load().row.needed_servers]]


def test_the_certificates_of_a_removed_host_are_refused_by_every_server(hosts, tmp_path):
    def copy_keys(name):
        return shutil.copytree(hosts.data(2) / "tls", tmp_path / name)

    token = hosts.found("--replicas", 1, "--replace-after", -1, count=2)
    hosts.start(3, "--join", token, servers=0)
    assert len(hosts.settle(1, 2, 3)[2]) == 2, "a controller and a member of a group"
    hosts.start(4, "--join", token, servers=0)
    hosts.settle(1, 2, 3, 4)
    first = copy_keys("first")
    assert all_answers(hosts, first, 1, 3) == {"accepted"}
    with Clerk(f"tls:{hosts.address(1)}:7000", credentials=admin_of(first), timeout=60) as clerk:
        clerk.put("key", "before")
        hosts.kv("host", "remove", hosts.address(2))
        assert all_answers(hosts, first, 1, 3) == {"revoked"}
        with pytest.raises(KVError, match="is revoked"):
            clerk.put("key", "after")
    assert hosts.processes.pop(2).wait(LIMIT_SECONDS) == 0, "it has learnt of its removal"

    # A new host takes its address and with that its row. It removes itself while host 3 is down.
    hosts.wipe(2)
    hosts.start(2, "--join", token, servers=0)
    hosts.settle(1, 2, 3, 4)
    second = copy_keys("second")
    assert (all_answers(hosts, first, 1, 2), all_answers(hosts, second, 3)) == ({"revoked"}, {"accepted"})
    hosts.kill(3)
    hosts.admin = 2
    assert "safe to switch off" in hosts.kv("host", "remove", hosts.address(2))
    hosts.admin = 1
    hosts.restart(3)
    wait_until(lambda: answers(hosts, second, 3) == {"revoked"}, "the host that was down refuses them")
    assert hosts.kv("get", "key") == "before"

    hosts.kill(*hosts.processes)
    hosts.restart(1)
    seen = set()
    wait_until(lambda: seen.update(found := answers(hosts, first, 1)) or found == {"revoked"}, "it has started")
    assert "accepted" not in seen, "it refuses them from its start on, although the controllers have no majority"


def admin_of(keys):
    return Credentials(keys / "ca.pem", keys / "admin.pem", keys / "host.key")


def test_a_token_is_revoked_by_its_text_or_its_id(hosts):
    def valid():
        return [token["id"] for token in json.loads(hosts.kv("host", "token", "--list", "--json"))["tokens"]]

    first, second = hosts.found(), hosts.kv("host", "token").strip()
    first_id, second_id = valid()
    assert parse_token(first).secret not in (shown := hosts.kv("host", "token", "--list")) and first_id in shown
    assert first_id not in hosts.kv("host", "token", "--revoke", first)
    hosts.start(2, "--join", first)
    assert "revoked" in hosts.refusal(2)
    assert "no valid token has the id" in hosts.kv("host", "token", "--revoke", first_id, status=1)
    assert "give a token, an id" in hosts.kv("host", "token", "--revoke", "", status=2)
    hosts.start(2, "--join", second)
    hosts.settle(1, 2)
    assert "No token is valid" in hosts.kv("host", "token", "--revoke", second_id)
    hosts.kv("host", "token")
    hosts.kv("host", "token", "--revoke", "all")
    assert valid() == [] and hosts.settle(1, 2), "a host that has joined stays"


def test_after_a_theft_of_the_authority_the_data_move_to_a_new_one(hosts, tmp_path):
    def run(block):
        commands = [shlex.split(line.replace("/var/lib/kv", str(hosts.data(1))))[1:] for line in block.splitlines()]
        return "".join([hosts.run("--timeout", 60, *words) for words in commands if words])

    section = PAGE.partition("### If the CA key is stolen")[2].partition("\n## ")[0]
    save, restore = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    token = hosts.found()
    hosts.kv("user", "set", "shop", "--reads", "shop/", "--writes", "shop/", "--out", "old.toml")
    hosts.kv("put", "shop/greeting", "hello")
    stolen = shutil.copytree(hosts.data(1) / "tls", tmp_path / "stolen")
    Authority(stolen, "twisted-kv", 1).issue(Identity("twisted-kv", "admin", "thief"), ())
    thief = ["-c", f"tls:{hosts.address(1)}:7000", "--tls-ca", hosts.data(1) / "tls" / "ca.pem"]
    thief += ["--tls-cert", stolen / "admin-thief.pem", "--tls-key", stolen / "admin-thief.key"]
    assert hosts.run(*thief, "--timeout", 60, "get", "shop/greeting") == "hello"

    assert "shop/" in run(save)
    hosts.kill(1)
    hosts.data(1).rename(tmp_path / "moved away")
    hosts.found()
    run(restore)
    get = ("get", "shop/greeting")
    wait_until(lambda: hosts.run("--credentials", "shop.toml", *get, status=None) == "hello", "the application reads")
    for words in (thief, ["--credentials", "old.toml"]):
        assert "TLS" in hosts.run(*words, "--timeout", 2, *get, status=None)
    hosts.start(2, "--join", token)
    assert "another cluster" in hosts.refusal(2)
