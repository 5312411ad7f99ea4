"""The limit of connections follows that of open files."""

import resource
import sys
from pathlib import Path

import pytest

from twisted_kv.server.process.open_files import connections_max
from twisted_kv.settings.server_settings import Settings


@pytest.mark.skipif(sys.platform != "linux", reason="the limit is raised only there")
@pytest.mark.parametrize(
    ("hard", "options", "expected"),
    [
        (1024, {"etcd": "tcp:1"}, 800),
        (4096, {}, 3872),
        (4096, {"etcd": "tcp:1", "redis": "tcp:2"}, 1290),
        (1 << 20, {}, 10_000),
        (1 << 20, {"connections_max": 50_000}, 50_000),
    ],
)
def test_the_ports_share_the_hard_limit(monkeypatch, hard, options, expected):
    limits = [(256, hard)]
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda _, limit: limits.append(limit))
    assert connections_max(Settings("node", Path(), "tcp:0", **options)) == expected
    assert limits[-1] == (hard, hard)
