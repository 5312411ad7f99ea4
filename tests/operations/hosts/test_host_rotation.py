"""A password is rotated as docs/operate/security.md says, on real hosts under load."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.programs import python
from tests.support.real_hosts import LIMIT_SECONDS, RealHosts, wait_until
from twisted_kv import NotAuthorized
from twisted_kv.blocking import Clerk
from twisted_kv.settings.client_environment import read_credentials_file

PAGE = (Path(__file__).resolve().parents[3] / "docs" / "operate" / "security.md").read_text()
WORKERS = 30
GRACE_SECONDS = 15

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has more than one address of loopback"),
]


def calls_by(file: str) -> list[int]:
    """Return the number of calls of each worker, as a new program with this credentials file reads them."""
    controllers, credentials = read_credentials_file(file)
    with Clerk(controllers, credentials=credentials, timeout=60) as clerk:
        return [int(value) for _, value in clerk.items("shop/calls/")]


def is_rejected(file: str) -> bool:
    try:
        calls_by(file)
    except NotAuthorized:
        return True
    return False


def test_a_rotation_under_load_causes_no_failed_call_and_no_lost_lock(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    [command] = re.findall(r"^twisted-kv (user rotate .*) 3600$", PAGE, re.MULTILINE)
    with RealHosts(tmp_path) as hosts:
        hosts.found("--replace-after", 600, count=3, servers=2)
        hosts.kv("user", "set", "shop", "--app", "shop", "--out", "shop.toml")
        for copy in ("old.toml", "application.toml"):
            shutil.copy("shop.toml", copy)
        wait_until(lambda: not is_rejected("old.toml"), "the servers know the user")
        program = python("-m", "tests.operations.hosts.busy_application", WORKERS)
        environment = os.environ | {"TWISTED_KV_CREDENTIALS": "application.toml"}
        with subprocess.Popen(program, env=environment, stdout=subprocess.PIPE, start_new_session=True) as workers:
            try:
                wait_until(lambda: len(calls_by("old.toml")) == WORKERS, "all workers run")
                hosts.kv(*shlex.split(command), GRACE_SECONDS)
                shutil.copy("shop.toml", "application.toml")
                assert not is_rejected("shop.toml")
                wait_until(lambda: is_rejected("old.toml"), "the grace period has ended")
                # So many calls take longer than the TTL of a lock.
                enough = max(calls_by("shop.toml")) + 110
                wait_until(lambda: min(calls_by("shop.toml")) > enough, "all workers continue")
                Path("stop").touch()
                reports = [json.loads(line) for line in workers.communicate(timeout=LIMIT_SECONDS)[0].splitlines()]
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(workers.pid, signal.SIGKILL)
    assert [(each["errors"], each["is_lost"]) for each in reports] == [([], False)] * WORKERS
