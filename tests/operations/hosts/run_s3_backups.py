"""Regular backups to a real server for S3, the loss of all hosts, and the restore: ``run_s3_backups.py PATH/weed``.

The server is SeaweedFS. It listens on loopback, with its telemetry off. The clients get its address and made-up keys,
and search for no other credentials, so nothing else is contacted. Needs Linux and the extra ``s3``.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import s3fs

from tests.support.real_hosts import RealHosts, wait_until
from twisted_kv.blocking import Clerk
from twisted_kv.settings.client_environment import read_credentials_file

KEY_ID, SECRET, WRONG_SECRET = "made-up-id", "made-up-secret", "another-made-up-secret"
TARGET = "s3://backups/kv"
JOBS = [f"job {number}" for number in range(10)]


def use_only(endpoint, path):
    for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_")) or "_proxy" in name.lower()]:
        del os.environ[name]
    files = dict.fromkeys(["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"], os.devnull)
    keys = {"AWS_ACCESS_KEY_ID": KEY_ID, "AWS_SECRET_ACCESS_KEY": SECRET, "AWS_DEFAULT_REGION": "us-east-1"}
    os.environ.update(files | keys, AWS_ENDPOINT_URL=endpoint, AWS_EC2_METADATA_DISABLED="true")
    os.environ["FSSPEC_CONFIG_DIR"] = str(path)


@contextmanager
def running_s3(weed, address, path):
    """Yield a client of the server."""
    path.mkdir()
    of_hosts = KEY_ID, SECRET, ["List:backups", "Read:backups", "Write:backups"]
    identities = [
        {"name": id, "credentials": [{"accessKey": id, "secretKey": secret}], "actions": actions}
        for id, secret, actions in (of_hosts, ("owner", "made-up-owner", ["Admin"]))
    ]
    (path / "identities").write_text(json.dumps({"identities": identities}))
    use_only(f"http://{address}:8333", path / "no-configuration")
    options = [f"-dir={path}", f"-ip={address}", f"-ip.bind={address}", "-master.telemetry=false"]
    options += ["-s3", f"-s3.config={path}/identities", "-s3.port.iceberg=0", "-master.volumeSizeLimitMB=16"]
    options += [f"-s3.localSocket={path}/s3.sock", f"-filer.localSocket={path}/filer.sock", "-volume.max=50"]

    def listens():
        assert server.poll() is None, (path / "log").read_text()[-3000:]
        with suppress(OSError), socket.create_connection((address, 8333)):
            return True

    # SeaweedFS would make the keys in its environment those of an administrator.
    environment = {name: value for name, value in os.environ.items() if "ACCESS_KEY" not in name}
    with open(path / "log", "wb") as log:
        server = subprocess.Popen([weed, "server", *options], cwd=path, env=environment, stdout=log, stderr=log)
    try:
        wait_until(listens, "the server for S3 listens")
        yield s3fs.S3FileSystem(key="owner", secret="made-up-owner", use_listings_cache=False)
    finally:
        server.kill()
        server.wait()


def backups(hosts):
    return json.loads(hosts.kv("status", "--json")).get("placement", {}).get("backups", {})


def next_backup(hosts):
    """Wait for a backup that begins from now on."""
    for _ in range(2):
        last = wait_until(lambda: backups(hosts).get("last"), "the controllers have a leader")
        wait_until(lambda last=last: backups(hosts).get("last", "") > last, "a further backup")


def complete(storage):
    return sorted(
        [f"s3://{name.rpartition('/')[0]}" for name in storage.find(TARGET) if name.endswith("manifest.json")]
    )


def back_up_and_lose_all(hosts, storage):
    """Return the file of an application."""
    hosts.found(count=3)
    file = hosts.credentials()
    hosts.kv("load", "-", input="".join([f'{{"key": "key-{n}", "value": "{n}"}}\n' for n in range(2000)]))
    controllers, credentials = read_credentials_file(str(file))
    with Clerk(controllers, credentials=credentials, timeout=60) as clerk:
        for job in JOBS:
            clerk.queue("mail").put(job)
    for bucket in ("backups", "forbidden"):
        storage.mkdir(bucket)
    storage.pipe_file(f"{TARGET}/notes.txt", b"not ours")
    assert "Denied" in hosts.kv("host", "set", "--backup-to", "s3://forbidden/kv", status=1)
    hosts.kv("host", "set", "--backup-to", TARGET, "--backup-every", 10, "--backup-keep", 2)
    first = wait_until(lambda: backups(hosts).get("last"), "there is a backup")
    assert f"The last good backup, {TARGET}/backup-" in hosts.kv("status")

    destination = next(number for number in (1, 2, 3) if first in hosts.log(number))
    hosts.kill(destination)
    hosts.admin = destination % 3 + 1
    hosts.kv("put", "late", "after the death of a host")
    next_backup(hosts)
    wait_until(lambda: first not in complete(storage) and len(complete(storage)) == 2, "two backups are kept")
    hosts.kv("host", "set", "--backup-every", 3600)
    wait_until(lambda: not backups(hosts).get("is_running", True), "no backup is running")
    hosts.kv("put", "archived", "after the last backup")
    now = time.time()
    wait_until(lambda: (backups(hosts).get("archive", {}).get("until") or 0) > now, "the change is archived")
    assert len({name.split("/")[3] for name in storage.find(f"{TARGET}/changes")}) == 1, "the failover has left a gap"
    hosts.kill(*hosts.processes)
    assert storage.cat_file(f"{TARGET}/notes.txt") == b"not ours"
    wait_until(lambda: not [*hosts.path.glob("host-*/backup.*")], "no temporary file is left")
    for stored in filter(Path.is_file, hosts.path.rglob("*")):
        assert SECRET.encode() not in stored.read_bytes(), stored
    return file


def restore(hosts, file):
    hosts.found()
    refusal = hosts.kv("restore", TARGET, status=1, env=os.environ | {"AWS_SECRET_ACCESS_KEY": WRONG_SECRET})
    assert refusal.startswith(f"twisted-kv: {TARGET}: ") and WRONG_SECRET not in refusal, refusal
    sys.stdout.write(hosts.run("verify-backup", TARGET) + hosts.kv("restore", "--users", "--at", "latest", TARGET))
    # The user has its old password. Only the addresses and the authority are new.
    credentials = replace(read_credentials_file(str(file))[1], authority=str(hosts.data(1) / "tls/ca.pem"))
    with Clerk([f"tls:{hosts.address(1)}:7000"], credentials=credentials, timeout=60) as clerk:
        assert (clerk.get("late"), clerk.get("key-1999")) == ("after the death of a host", "1999")
        assert clerk.get("archived") == "after the last backup"
        for expected in JOBS:
            with clerk.queue("mail").next() as job:
                assert job.value == expected

    hosts.kv("backup", "s3://backups/by-hand")
    assert "is not empty" in hosts.kv("backup", "s3://backups/by-hand", status=1)
    hosts.kv("put", "key-2000", "a mistake")
    assert "1 other keys" in hosts.kv(
        "restore", "--replace", "--prefix", "key-", "s3://backups/by-hand", input="replace"
    )
    hosts.kv("restore", "--replace", "--users", "--check", "s3://backups/by-hand")
    hosts.kv("host", "set", "--backup-to", TARGET, "--backup-keep", 1)
    wait_until(lambda: backups(hosts).get("last"), "the new cluster has a backup")
    assert "backups of 2 clusters" in hosts.kv("restore", TARGET, status=1)


def main(weed):
    with tempfile.TemporaryDirectory(prefix="twisted-kv-") as directory:
        path = Path(directory)
        for name in ("lost", "new"):
            (path / name).mkdir()
        lost, new = RealHosts(path / "lost"), RealHosts(path / "new")
        with running_s3(weed, lost.address(100), path / "s3") as storage:
            with lost:
                file = back_up_and_lose_all(lost, storage)
            kept = complete(storage)
            with new:
                restore(new, file)
            assert complete(storage)[:-1] == kept, "the new cluster has deleted backups of the lost one"
    sys.stdout.write("the keys, the jobs and the users are back\n")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are ended
    main(sys.argv[1])
