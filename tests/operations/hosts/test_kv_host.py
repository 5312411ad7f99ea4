"""``twistd kv-host`` and its commands, on real processes with addresses of loopback."""

import json
import os
import shutil
import signal
import socket
import ssl
import sys
import time
from pathlib import Path

import pytest
import redis
from msgspec.structs import replace

from tests.support.real_hosts import RealHosts, Writers, wait_until
from twisted_kv.operations.admin.certs import utc_now
from twisted_kv.operations.hosts.certificates import HostCertificates
from twisted_kv.operations.hosts.host_directory import HostDirectory
from twisted_kv.operations.hosts.tokens import parse_token
from twisted_kv.replica.settings import MEMBER_SETTINGS

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has more than one address of loopback"),
]


@pytest.fixture
def hosts(tmp_path):
    with RealHosts(tmp_path) as hosts:
        yield hosts


def files_in(path):
    return sorted(each.name for each in path.iterdir())


def knows_users(hosts, password, file):
    """Return whether a Redis login succeeds. After a start, the reply is TRYAGAIN until the host's first report."""
    with redis.Redis(hosts.address(1), username="app", password=password, ssl=True, ssl_ca_certs=str(file)) as client:
        try:
            return client.ping()
        except redis.exceptions.TryAgainError:
            return False


@pytest.mark.long
def test_one_host_serves_an_application_and_restarts_with_only_its_directory(hosts):
    hosts.start(1, "--redis", f"tcp:6379:interface={hosts.address(1)}")
    assert hosts.kv("host", "init").splitlines()[-1].startswith("kv1-")
    file = hosts.credentials()
    environment = {**os.environ, "TWISTED_KV_CREDENTIALS": str(file)}
    hosts.run("put", "greeting", "hello", env=environment)
    assert "NotAuthorized" in hosts.run("host", "token", env=environment, status=1)
    password = json.loads(next(line for line in file.read_text().splitlines() if line.startswith("secret"))[9:])
    with redis.Redis(hosts.address(1), username="app", password=password, ssl=True, ssl_ca_certs=str(file)) as client:
        assert client.incr("visits") == 1
        assert client.eval("return redis.call('rpush', 'jobs', unpack(ARGV))", 0, *range(200)) == 200
        with client.pubsub() as subscriber:
            subscriber.subscribe("news")
            assert subscriber.get_message(timeout=120)["type"] == "subscribe" and client.publish("news", "a") == 1
        assert client.blpop("none", 0.2) is None and client.dbsize() == 2
    assert hosts.server_pids(1).keys() == {"controller-1", "group-1-1"}
    hosts.kill(1)
    hosts.restart(1)
    assert hosts.kv("get", "greeting") == "hello"
    wait_until(lambda: knows_users(hosts, password, file), "the host has received the users from the controllers")
    servers = hosts.server_pids(1)
    for pid in (hosts.processes[1].pid, *servers.values()):
        os.kill(pid, signal.SIGHUP)
    with redis.Redis(hosts.address(1), username="app", password=password, ssl=True, ssl_ca_certs=str(file)) as client:
        assert client.incr("visits") == 2
    assert "The cluster does not survive the failure of a host" in hosts.kv("status", "--check")
    assert hosts.server_pids(1) == servers
    assert "#critical" not in hosts.log(1) and "#error" not in hosts.log(1)


@pytest.mark.long
def test_a_host_that_is_refused_says_what_to_do_and_changes_nothing(hosts, tmp_path):
    text = hosts.found()
    token, expiring = parse_token(text), hosts.kv("host", "token", "--valid-for", 1).strip()
    refusals = {
        text[:-9]: "the token is incomplete or was changed: copy the whole of it again",
        replace(
            token, secret="guessed"
        ).text: "does not know this token, which is wrong or has long expired: make a new",
        replace(token, fingerprint=bytes(32)).text: "another cluster than the token, so its secret was not sent",
        expiring: "the token has expired 1 min ago: make a new one with twisted-kv host token",
    }
    for wrong, message in refusals.items():
        hosts.start(2, "--join", wrong)
        assert message in hosts.refusal(2) and files_in(hosts.data(2)) == ["lock"]
    with socket.create_server((hosts.address(2), 7002)):
        hosts.start(2, "--join", text)
        assert f"cannot listen on port 7002 of {hosts.address(2)} (Address already in use)" in hosts.refusal(2)
    with socket.create_server((hosts.address(2), 6379)):
        hosts.start(2, "--join", text, "--redis", f"tcp:6379:interface={hosts.address(2)}")
        assert "cannot listen on --redis" in hosts.refusal(2) and files_in(hosts.data(2)) == ["lock"]
    assert "it is the last host" in hosts.kv("host", "remove", hosts.address(1), status=1)
    assert "belongs to a cluster already" in hosts.kv("host", "init", status=1)
    assert len(hosts.overview()["hosts"]) == 1

    file = tmp_path / "token"
    hosts.start(2, "--join-file", file, "--certificate-names", "kv.example.org")
    wait_until(lambda: f"--join-file {file} is missing or empty" in hosts.log(2), "it waits")
    file.write_text(expiring)
    wait_until(lambda: "is ignored until it changes: the token has expired" in hosts.log(2), "it waits again")
    file.write_text(f"{text}\r\n", encoding="utf-16")
    placed = hosts.settle(1, 2)
    assert b"kv.example.org" in ssl.PEM_cert_to_DER_cert((hosts.data(2) / "tls" / "host.pem").read_text())
    assert "add a host first" in hosts.kv("host", "remove", hosts.address(2), status=1)
    hosts.kill(2, signum=signal.SIGTERM)
    hosts.restart(2, "--join", replace(token, cluster="0123456789ab").text)
    assert "but the token is for another cluster (0123456789ab…): leave out --join" in hosts.refusal(2)
    shutil.copytree(hosts.data(2), hosts.data(3))
    hosts.restart(2, "--join", expiring)
    assert hosts.settle(1, 2) == placed
    hosts.start(3)
    assert f"a host with the same id runs at {hosts.address(2)}" in hosts.refusal(3)
    assert hosts.settle(1, 2) == placed


@pytest.mark.long
def test_one_address_changes_and_then_all(hosts):
    token = hosts.found(count=3)
    # A slow restart must not move servers: the host that the others contact has to keep its controller.
    hosts.kv("host", "set", "--replace-after", -1)
    hosts.start(4, "--join", token)
    assert f"In reserve for a failure: {hosts.subnet}." in hosts.kv("host", "list", "--hosts", 4)
    writers = Writers(hosts.credentials())
    hosts.kill(2, signum=signal.SIGTERM)
    hosts.data(2).rename(hosts.data(5))
    hosts.start(5)
    placed = hosts.settle(1, 3, 4, 5)
    writers.check()
    hosts.kv("put", "a", "1")
    hosts.kill(1, 3, 4, 5, signum=signal.SIGTERM)
    hosts.subnet = RealHosts(hosts.path).subnet
    hosts.start(1)
    for number in (3, 4, 5):
        hosts.start(number, "--contact", hosts.address(1))
    assert hosts.settle(1, 3, 4, 5) == placed
    assert hosts.kv("get", "a") == "1" and "survives 1 further host failure" in hosts.kv("status", "--check")


@pytest.mark.long
def test_a_host_whose_certificates_expired_while_it_was_off_gets_new_ones(hosts):
    hosts.found(count=4)
    hosts.kv("put", "a", "1")
    hosts.kill(1, 2, 3, 4)
    have_key = [number for number in (1, 2, 3, 4) if (hosts.data(number) / "tls" / "ca.key").exists()]
    assert have_key == [number for number in (1, 2, 3, 4) if any(hosts.data(number).glob("controller-*"))]
    assert len(have_key) == 3
    signer = HostCertificates(hosts.data(1) / "tls", lambda: utc_now().replace(year=utc_now().year - 1, day=1))
    for number in (1, 2, 3, 4):
        own, record = HostCertificates(hosts.data(number) / "tls"), HostDirectory(hosts.data(number)).load()
        own._store(signer._sign(record.row, "twisted-kv", own.public_key()))
    for number in (1, 2, 3, 4):
        hosts.restart(number)
    hosts.settle(1, 2, 3, 4)
    hosts.admin = ({1, 2, 3, 4} - {*have_key}).pop()
    wait_until(lambda: hosts.kv("get", "a", status=None) == "1", "the host without a controller has certificates")


@pytest.mark.long
def test_two_of_three_hosts_are_lost_and_the_third_is_recovered(hosts):
    hosts.found(count=3)
    hosts.kv("put", "a", "1")
    assert "none had to be recovered" in hosts.kv("recover")
    hosts.kv("hash")
    hosts.kill(1, 2)
    hosts.admin = 3
    output = hosts.run("recover", "--data", hosts.data(3), "--yes", "--newer-servers-lost")
    assert output.count("Writes that only the lost servers have received are missing") == 2
    assert hosts.kv("get", "a") == "1"
    assert "safe to switch off" in hosts.kv("host", "remove", hosts.address(1), hosts.address(2))
    token = hosts.kv("host", "token").strip()
    for number in (4, 5):
        hosts.start(number, "--join", token)
    assert [len(names) for names in hosts.settle(3, 4, 5).values()] == [2, 2, 2] and hosts.kv("get", "a") == "1"


@pytest.mark.long
def test_a_host_that_returns_after_a_recovery_keeps_its_old_directories(hosts):
    hosts.found(count=3)
    hosts.kv("put", "a", "1")
    hosts.kill(1, 2)
    hosts.admin = 3
    hosts.run("recover", "--data", hosts.data(3), "--yes", "--newer-servers-lost")
    hosts.restart(2)
    wait_until(lambda: len([*Path(hosts.data(2)).glob("*.kept")]) == 2, "host 2 has kept both directories")
    [group] = Path(hosts.data(2)).glob("group-*.kept")
    assert '"a"' in hosts.run("dump", "--from", group)


@pytest.mark.long
def test_a_newer_replica_is_recovered_after_an_outdated_one_was_rejected(hosts):
    hosts.found("--replicas", 4, "--replace-after", -1, count=4)
    [outdated] = [each.name for each in hosts.data(4).glob("group-*")]
    with HostDirectory(hosts.data(4)).pausing([outdated]):
        wait_until(lambda: outdated not in hosts.server_pids(4), "the member has stopped")
        hosts.kv("put", "a", "1")
        time.sleep(MEMBER_SETTINGS.report_seconds + 3)  # the controllers learn of the write
        hosts.kill(1, 2)
    hosts.run("recover", "--data", hosts.data(4), "--yes", status=1)
    hosts.admin = 4
    assert "lacks entries" in hosts.kv("recover", status=1)

    assert "none had to be recovered" in hosts.run("recover", "--data", hosts.data(3), "--yes")
    assert "Recovered." in hosts.run("recover", "--data", hosts.data(3), "--yes", "--again")
    assert hosts.kv("get", "a") == "1"
    assert "safe to switch off" in hosts.kv("host", "remove", hosts.address(1), hosts.address(2))
    hosts.kv("host", "set", "--replicas", 2)
    assert outdated not in hosts.settle(3, 4)[4] and hosts.kv("get", "a") == "1"


@pytest.mark.long
def test_a_damaged_directory_is_replaced_by_itself_or_moved_away(hosts, tmp_path):
    """Both ways of docs/troubleshoot/repair.md, "A damaged directory"."""

    def member():
        [directory] = hosts.data(3).glob("group-*")
        return directory

    hosts.found(count=3)
    hosts.kv("put", "a", "1")
    hosts.kv("host", "set", "--replace-after", -1)
    hosts.kill(3, signum=signal.SIGTERM)
    shutil.move(member(), tmp_path / "moved")
    hosts.restart(3)
    wait_until(lambda: any(hosts.data(3).glob("group-*/lock")), "the member runs again")
    hosts.settle(1, 2, 3)
    hosts.kv("probe", "--serving")
    hosts.kv("hash")

    hosts.kill(3, signum=signal.SIGTERM)
    damaged = member()
    for file in damaged.glob("*.sqlite*"):
        file.write_bytes(b"damaged" * 1000)
    hosts.restart(3)
    wait_until(lambda: "does not run" in hosts.kv("host", "list", status=None), "the damage is shown")
    hosts.kv("host", "set", "--replace-after", 10)
    wait_until(lambda: not damaged.exists(), "the damaged directory is deleted")
    assert hosts.settle(1, 2, 3)[3][-1] == member().name
    hosts.kv("hash")
    hosts.kill(2)
    assert hosts.kv("get", "a") == "1"


@pytest.mark.long
def test_a_kv_node_is_taken_over_and_grows(hosts):
    endpoint = f"tcp:{hosts.address(1)}:7000"
    hosts.spawn(1, "kv-node", "--data", hosts.data(1), "--listen", f"tcp:7000:interface={hosts.address(1)}")
    hosts.run("-c", endpoint, "--timeout", 60, "put", "a", "1")
    assert "has no hosts" in hosts.run("-c", endpoint, "host", "list")
    hosts.kill(1, signum=signal.SIGTERM)
    hosts.found("--replicas", 2, count=3, host_options=["--insecure"])
    assert hosts.run("-c", endpoint, "get", "a") == "1"
    [number] = [number for number, names in hosts.settle(1, 2, 3).items() if number > 1 and len(names) == 2]
    hosts.kv("host", "set", "--replace-after", -1)
    hosts.kill(number)
    hosts.run("-c", endpoint, "--timeout", 60, "put", "a", "2")


@pytest.mark.long
def test_a_cluster_that_was_laid_out_by_hand_is_taken_over_while_it_serves(hosts, tmp_path):
    certs, numbers = tmp_path / "certs", (1, 2, 3)
    names = [f"{kind}/{number}" for kind in ("controller", "group/100") for number in numbers]
    hosts.run(
        "certs", "--out", certs, "--label", "shop", *[f"--host={hosts.address(n)}" for n in numbers], *names, "admin/a"
    )
    controllers = [f"tls:{hosts.address(number)}:7501" for number in numbers]
    for number in numbers:
        for name, port, own in (
            ("controller", 7501, []),
            ("group-100", 7601, ["--gid=100", f"--controller={','.join(controllers)}"]),
        ):
            tls = [
                f"--tls-ca={certs}/ca.pem",
                f"--tls-cert={certs}/{name}-{number}.pem",
                f"--tls-key={certs}/{name}-{number}.key",
            ]
            peers = [f"--peer={other}=tls:{hosts.address(other)}:{port}" for other in numbers]
            place = [f"--data={tmp_path}/old-{name}-{number}", f"--listen=tcp:{port}:interface={hosts.address(number)}"]
            hosts.spawn(
                f"{name}-{number}", f"kv-{name.partition('-')[0]}", f"--node={number}", *place, *peers, *own, *tls
            )
    admin = ["-c", ",".join(controllers), "--timeout=60", f"--tls-ca={certs}/ca.pem", f"--tls-cert={certs}/admin-a.pem"]
    admin.append(f"--tls-key={certs}/admin-a.key")
    hosts.run(*admin, "join", f"100=tls:{hosts.address(1)}:7601")
    hosts.run(*admin, "user", "set", "app", "--reads=", "--writes=", "--out", tmp_path / "app.toml")
    writers, token = Writers(tmp_path / "app.toml"), ""
    for number in numbers:
        writers.wait_for_more()
        hosts.kill(f"controller-{number}", f"group-100-{number}", signum=signal.SIGTERM)
        hosts.data(number).mkdir()
        for name in ("controller", "group-100"):
            (tmp_path / f"old-{name}-{number}").rename(hosts.data(number) / f"any-{name}")
        if token:
            hosts.start(number, "--join", token)
        else:
            hosts.start(number, "--contact", f"{hosts.address(2)}:7501")
            token = hosts.kv("host", "init", "--authority", certs, "--label", "shop").splitlines()[-1]
        hosts.settle(*numbers[:number])
        wait_until(
            lambda: (
                json.loads(hosts.kv("status", "--json")).get("survives_hosts")
                and "unreachable:" not in hosts.kv("status")
            ),
            "all serve",
        )
    assert hosts.settle(*numbers) == {number: [f"controller-{number}", f"group-100-{number}"] for number in numbers}
    writers.check()
    assert json.loads(hosts.kv("query", "--json"))["groups"] == {
        "100": [f"tls:{hosts.address(n)}:7002" for n in numbers]
    }


@pytest.mark.long
def test_a_server_that_is_killed_is_started_again_and_its_error_is_shown(hosts):
    hosts.found()
    hosts.kv("put", "a", "1")
    directory = HostDirectory(hosts.data(1))
    with directory.pausing(["group-1-1"]):
        wait_until(lambda: "group-1-1" not in hosts.server_pids(1), "it is stopped")
        blocker = socket.create_server((hosts.address(1), 7002))
    with blocker:
        shown = "does not run: kv-group: cannot listen on"
        wait_until(lambda: shown in hosts.kv("host", "list", status=1), "it is shown")
    assert hosts.kv("get", "a") == "1"
    os.kill(hosts.server_pids(1)["group-1-1"], signal.SIGKILL)
    assert hosts.kv("get", "a") == "1" and "group-1-1 has ended, and is started again" in hosts.log(1)


@pytest.mark.long
def test_a_group_is_recovered_although_the_directory_of_another_one_is_lost(hosts):
    hosts.found(count=3, servers=2)
    placed = hosts.settle(1, 2, 3)
    hosts.kv("hash")
    hosts.kill(1, 2, 3)
    shutil.rmtree(hosts.data(1) / next(name for name in placed[1] if name.startswith("group-1-")))
    hosts.restart(1)
    wait_until(lambda: len(hosts.server_pids(1)) == len(placed[1]), "the servers run")
    hosts.run("recover", "--data", hosts.data(1), "--yes", "--newer-servers-lost", status=1)
    assert "repeat the command on a host that has a sound copy" in hosts.kv("recover", "--yes", status=1)
    roles = {server["gid"]: server["role"] for server in hosts.overview()["hosts"][0]["servers"]}
    assert roles[2] == "leader" != roles[1]


@pytest.mark.long
def test_a_host_stops_in_time_while_its_servers_hang_and_a_client_of_redis_waits(hosts):
    hosts.found(host_options=["--insecure", "--redis", f"tcp:6379:interface={hosts.address(1)}"])
    with socket.create_connection((hosts.address(1), 6379), timeout=120) as client:
        client.sendall(b"SET a 1\r\n")
        assert client.recv(100) == b"+OK\r\n"
        for pid in hosts.server_pids(1).values():
            os.kill(pid, signal.SIGSTOP)
        client.sendall(b"SET a 2\r\n")
        with redis.Redis(hosts.address(1)) as other:
            assert other.ping()  # so the listener has read the command too
        hosts.kill(1, signum=signal.SIGTERM)
    assert "kv-host has stopped" in hosts.log(1) and "not clean" not in hosts.log(1)
