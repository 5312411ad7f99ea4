"""``twisted-kv quota``, and quotas in the output of other commands, with a simulated cluster."""

import json
from io import StringIO

import pytest
from twisted.internet.defer import fail, succeed

from tests.operations.admin.test_restore import take_backup
from tests.support.limited_cluster import limited_cluster
from twisted_kv.cli import command_clients, command_runner
from twisted_kv.cli.commands import backups
from twisted_kv.cli.options import ConnectionOptions
from twisted_kv.interfaces import NotSent
from twisted_kv.listeners.script_api import plain_configuration

pytestmark = pytest.mark.slow

VALUE = "v" * 761
"""With a key of 13 characters, it counts 1 KiB."""
PAGES = [f"shop/cache/{number:02}" for number in range(20)]


@pytest.fixture
def cluster():
    with limited_cluster() as made:
        made.pass_time(1)
        made.run(made.clerk().put_many(dict.fromkeys([*PAGES, "shop/order/01"], VALUE)))
        yield made


def network(cluster):
    """Return a simulated network that also answers requests for a server's status."""

    def ask(endpoint, name, timeout):
        server, newest = (
            endpoint.removeprefix("sim:"),
            plain_configuration(cluster.newest_configuration()),
        )
        status = cluster.status(server) | ({"config": newest} if server in cluster.controllers else {})
        return succeed(status) if name == "status" else fail(NotSent(name))

    made = cluster.hub.at(cluster._world.host("administrator"))
    made.ask = ask
    return made


@pytest.fixture
def kv(cluster, command_line, monkeypatch):
    """A function that runs a command, and returns its exit status, output and errors."""

    def run(command, endless=False):
        results = []
        cluster.run(cluster.start(command(cluster.clock)).addBoth(results.append))
        return command_runner.report_result(results[0])

    def kv(*words, typed=""):
        monkeypatch.setattr("sys.stdin", StringIO(typed))
        status, output, errors = command_line.run(*words)
        cluster.pass_time(2)
        return status, output.decode(), errors

    monkeypatch.setattr(command_runner, "run", run)
    monkeypatch.setattr(ConnectionOptions, "endpoints", [*cluster.endpoints_of(0)])
    monkeypatch.setattr(command_clients, "Clerk", lambda *_, **__: cluster.clerk())
    monkeypatch.setattr(command_clients, "ControllerClerk", lambda *_, **__: cluster.controller_clerk())
    monkeypatch.setattr(ConnectionOptions, "network", lambda *_: network(cluster))
    for module in (command_runner, backups):
        monkeypatch.setattr(module, "call_interruptibly", lambda function, *arguments: function(*arguments))
    return kv


def test_a_quota_is_shown_with_its_usage(kv):
    assert kv("quota", "set", "shop", "--app", "shop", "--memory", "25K") == (0, "", "")
    line = "quota shop: 21.0 KiB of 25.0 KiB (84%), 0 rejected"
    for command in (["quota", "list"], ["usage"], ["status"]):
        assert line in "".join(kv(*command)[1:])
    assert "WARNING: quota shop has used 84% of its memory" in "".join(kv("status")[1:])
    [quota] = json.loads(kv("quota", "list", "--json")[1])["quotas"]
    assert quota["used"] == 21 * 1024 and "queue/{shop/" in quota["prefixes"]
    assert kv("quota", "remove", "shop") == (0, "", "") == kv("quota", "list")
    assert "there was no quota 'shop'" in kv("quota", "remove", "shop")[2]


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--memory", "1M"], "name the quota's keys"),
        (["--prefix", "a", "--memory", "lots"], "--memory"),
        (["--prefix", "shop/", "--memory", "1M"], "already belongs to quota shop"),
    ],
)
def test_a_mistake_is_explained(kv, words, text):
    kv("quota", "set", "shop", "--prefix", "shop/", "--memory", "1M")
    status, _, errors = kv("quota", "set", "other", *words)
    assert status and text in errors


def test_the_size_can_be_changed_alone(kv):
    kv("quota", "set", "pages", "--prefix", "shop/cache/", "--memory", "1M", "--evict")
    assert kv("quota", "set", "pages", "--memory", "2M")[0] == 0
    [quota] = json.loads(kv("quota", "list", "--json")[1])["quotas"]
    assert (quota["prefixes"], quota["memory"], quota["evict"]) == (["shop/cache/"], 2 << 20, True)
    status, _, errors = kv("quota", "set", "pages", "--memory", "5K")
    assert status and "deletes about 15.0 KiB of them now" in errors


def test_turning_a_cache_into_a_plain_quota_is_reported(kv):
    command = ("quota", "set", "pages", "--prefix", "shop/cache/", "--memory", "1M")
    kv(*command, "--evict")
    assert "no longer" not in kv(*command, "--evict")[2] + kv("quota", "set", "pages", "--memory", "2M")[2]
    assert kv(*command) == (
        0,
        "",
        "twisted-kv: warning: quota pages is no longer a cache, and rejects writes at its limit; "
        "add --evict to evict keys instead\n",
    )
    assert kv(*command) == (0, "", "")


def test_no_example_makes_a_whole_redis_database_a_cache(kv):
    """The manual keeps sessions and locks in Redis databases."""
    caches = [line for line in kv("quota", "set", "--help")[1].splitlines() if line.endswith(" --evict")]
    assert caches and not any("--redis-db" in line for line in caches)


def test_an_immediate_eviction_must_be_confirmed(cluster, kv):
    kv("quota", "set", "orders", "--prefix", "shop/order/", "--memory", "1M")
    command = ("quota", "set", "pages", "--prefix", "shop/", "--evict", "--memory")
    assert kv(*command, "1M")[::2] == (
        0,
        "twisted-kv: quota pages may evict 20 keys (20.0 KiB) under 'shop/'; none is deleted now\n",
    )
    status, _, errors = kv(*command, "5K", typed="yes\n")
    assert status and "deletes about 15.0 KiB of them now" in errors and "nothing was changed" in errors
    assert cluster.run(cluster.clerk().count()) == 21
    assert kv(*command, "5K", typed="evict\n")[0] == 0
    assert 4 <= cluster.run(cluster.clerk().count()) <= 6
    assert cluster.run(cluster.clerk().get("shop/order/01")) == VALUE


def test_removing_a_quota_inside_a_cache_must_be_confirmed(kv):
    kv("quota", "set", "kept", "--prefix", "shop/cache/", "--memory", "1M")
    kv("quota", "set", "all", "--prefix", "shop/", "--memory", "2K", "--evict")
    status, _, errors = kv("quota", "remove", "kept")
    assert status and "quota all may evict 21 keys" in errors
    assert kv("quota", "remove", "kept", "--yes")[0] == 0


def test_quotas_are_restored_only_on_request(cluster, kv, tmp_path):
    kv("quota", "set", "pages", "--prefix", "shop/cache/", "--memory", "1M", "--evict")
    listed, directory = kv("quota", "list"), str(tmp_path / "backup")
    take_backup(cluster, tmp_path / "backup")
    kv("quota", "remove", "pages")
    assert "add --quotas for that" in kv("restore", "--overwrite", directory)[1]
    status, output, _ = kv("restore", "--check", "--quotas", "--json", directory)
    assert (status, json.loads(output)["different_quotas"]) == (1, ["pages"])
    assert "1 quota written" in kv("restore", "--overwrite", "--quotas", directory)[1]
    assert kv("quota", "list") == listed and kv("restore", "--check", "--quotas", directory)[0] == 0
