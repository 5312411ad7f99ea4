"""The workers on this machine are closed to others, and end with their driver however it ends."""

import os
import signal
import socket
import ssl
import subprocess
import sys

import psutil
import pytest

from tests.mapreduce.dask_processes import SECONDS
from twisted_kv.mapreduce import JobFailed
from twisted_kv.mapreduce.workers import dask_client

pytestmark = [pytest.mark.process, pytest.mark.long]

JOB = """
import os, socket

def map(key, value):
    with socket.create_connection({address}) as connection:
        connection.recv(1)
    yield key, value

def reduce(key, values):
    return values[0]
"""


def is_greeted(address):
    """Return whether Dask begins its protocol with a client that has no certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    assert address.startswith("tls://")
    with socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])), SECONDS) as connection:
        try:
            with context.wrap_socket(connection) as secured:
                return bool(secured.recv(1))
        except ssl.SSLError, ConnectionError:
            return False


def test_the_cluster_listens_on_loopback_and_needs_its_certificate():
    before = {*psutil.Process().children(recursive=True)}
    with dask_client(None, 2) as client:
        processes = {*psutil.Process().children(recursive=True)} - before
        sockets = [each for process in processes for each in process.net_connections()]
        assert {each.laddr.ip for each in sockets} == {"127.0.0.1"}
        assert len({*client.run(os.getpid).values()}) == 2
        assert client.run_on_scheduler(lambda dask_scheduler: dask_scheduler.http_application.applications) == []
        assert not is_greeted(client.scheduler.address)
    assert psutil.wait_procs(processes, SECONDS)[1] == []


@pytest.mark.parametrize("part", ["SCHEDULER", "WORKER"])
def test_workers_that_cannot_start(monkeypatch, part):
    monkeypatch.setenv(f"DASK_DISTRIBUTED__{part}__PRELOAD", "['no_such_module']")
    with pytest.raises(JobFailed, match=r"could not be started: .*no_such_module"), dask_client(None, 1):
        pass


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda signum: signum.name)
def test_a_signal_during_a_map_leaves_nothing_behind(clerk, tmp_path, signum):
    before = {"text/a": "new", "out/a": "old"}
    clerk.put_many(before)
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(SECONDS)
        (tmp_path / "job.py").write_text(JOB.format(address=listener.getsockname()))
        command = [sys.executable, "-m", "twisted_kv.cli", "mapreduce", "job.py", "--source=text/", "--into=out/"]
        environment = {**os.environ, "TMPDIR": str(temporary)}
        driver = subprocess.Popen(
            [*command, "--replace"], cwd=tmp_path, env=environment, stderr=subprocess.PIPE, start_new_session=True
        )
        try:
            with listener.accept()[0], clerk.live_dict("mapreduce/") as locks:
                processes = psutil.Process(driver.pid).children(recursive=True)
                os.killpg(driver.pid, signum)  # as a terminal does
                assert driver.communicate(timeout=SECONDS)[1] == b""
                while signum is signal.SIGKILL and locks:
                    locks.changed()
        finally:
            driver.kill()
    assert driver.returncode == (-signum if signum is signal.SIGKILL else 128 + signum)
    assert processes and psutil.wait_procs(processes, SECONDS)[1] == []
    assert [*temporary.iterdir()] == []
    assert dict(clerk.items()) == before
