"""``twisted-kv topic`` with a real store."""

import json
import subprocess
import sys

import pytest

from twisted_kv.blocking import Clerk
from twisted_kv.testing import RealStore

pytestmark = [pytest.mark.process, pytest.mark.long]


def test_events_are_published_read_and_deleted():
    def run(*arguments, feed=b""):
        command = [sys.executable, "-m", "twisted_kv.cli", "-c", store.endpoint, "topic", *arguments]
        ended = subprocess.run(command, input=feed, capture_output=True, timeout=120, check=False)
        return ended.returncode, ended.stdout.decode(), ended.stderr.decode()

    with RealStore() as store, Clerk(store.endpoint, timeout=120) as clerk:
        assert run("publish", "t", "a\tb", "--keep", "1h") == (0, "1\n", "")
        assert run("publish", "t", "-", "--json", feed=b"\xff") == (0, '{"number": 2}\n', "")
        assert run("read", "t", "--limit", "1") == (0, "1\ta\\tb\n", "")
        assert json.loads(run("read", "t", "--after", "1", "--json")[1])["value_base64"] == "/w=="
        assert "has no events" in run("read", "misspelt")[2]
        assert "deleted or restored" in run("read", "t", "--after", "3")[2]
        clerk.topic("t").consumer("c").next().finish()
        assert run("list")[1].split()[6:] == ["t", "1-2", "3600", "s", "c", "1", "0"]
        assert "has no consumer 'd'" in run("seek", "t", "d", "newest")[2]
        assert run("seek", "t", "c", "newest")[0] == 0 and clerk.topic("t").info().consumers == {"c": 2}
        assert run("delete", "t", "--consumer", "c")[0] == 0
        assert "2 events and 0 consumers" in run("delete", "t")[2] and clerk.count("topic/") == 3
        assert run("delete", "t", "--yes")[0] == 0 and clerk.count("topic/") == 0
