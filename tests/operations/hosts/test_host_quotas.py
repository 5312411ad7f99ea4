"""On three real hosts with two groups, an application cannot exceed its quota or disturb its neighbour."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.real_hosts import RealHosts
from tests.support.real_processes import wait_until
from twisted_kv import Put, QuotaExceeded
from twisted_kv.blocking import Clerk
from twisted_kv.common.constants import KIB, MIB
from twisted_kv.settings.client_environment import read_credentials_file

redis = pytest.importorskip("redis")
pytestmark = [pytest.mark.process, pytest.mark.long]

LIMIT = 16 * MIB
VALUE = "v" * (16 * KIB)
THREADS = 4
WAYS = ["put", "append", "job", "transaction", "list", "hash"]


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with RealHosts(tmp_path_factory.mktemp("quotas")) as made:

        def options_of(number):
            return ("--redis", f"tcp:6379:interface={made.address(number)}")

        made.found_with(options_of, "--replace-after", -1, count=3, servers=2)
        wait_until(lambda: len(json.loads(made.kv("query", "--json"))["groups"]) == 2, "there are two groups")
        made.settle(1, 2, 3)
        yield made


@pytest.fixture(scope="module")
def access(hosts):
    return read_credentials_file(str(hosts.credentials()))


def quota_of(hosts, name):
    return next(each for each in json.loads(hosts.kv("quota", "list", "--json"))["quotas"] if each["name"] == name)


@pytest.mark.parametrize("way", WAYS)
def test_writing_ten_times_the_quota_harms_no_neighbour(hosts, access, way):
    hosts.kv("quota", "set", way, "--app", way, "--redis-prefix", f"{way}:", "--memory", "16M")
    endpoints, login = access
    tls = {"ssl": True, "ssl_ca_certs": str(hosts.data(1) / "tls" / "ca.pem")}
    with (
        Clerk(endpoints, credentials=login, timeout=60) as greedy,
        Clerk(endpoints, credentials=login, timeout=60) as neighbour,
        redis.Redis(hosts.address(1), 6379, username="app", password=login.secret, socket_timeout=60, **tls) as client,
        ThreadPoolExecutor(THREADS + 1) as pool,
    ):
        queue, half, has_ended = greedy.queue(f"{way}/jobs"), VALUE[: len(VALUE) // 2], threading.Event()
        write = {
            "put": lambda n: greedy.put(f"put/{n}", VALUE),
            "append": lambda n: greedy.append(f"append/{n % 500}", VALUE),
            "job": lambda n: queue.put(VALUE),
            "transaction": lambda n: greedy.transact([], [Put(f"transaction/{n}{side}", half) for side in "ab"]),
            "list": lambda n: client.rpush(f"list:{n % 20}", VALUE),
            "hash": lambda n: client.hset(f"hash:{n % 20}", str(n), VALUE),
        }[way]

        def flood(first):
            """Return the number of accepted writes."""
            accepted = 0
            for number in range(first, 10 * LIMIT // len(VALUE), THREADS):
                try:
                    write(number)
                    accepted += 1
                except (QuotaExceeded, redis.OutOfMemoryError) as error:
                    assert f"quota {way} has reached" in str(error)
            return accepted

        def work():
            calls = 0
            while not has_ended.wait(0.01):
                neighbour.put(f"neighbour/{way}/{calls}", "v")
                client.rpush(f"neighbour:{way}", "v")
                calls += 1
            return calls

        working = pool.submit(work)
        try:
            accepted = sum(pool.map(flood, range(THREADS)))
        finally:
            has_ended.set()
        assert working.result() == neighbour.count(f"neighbour/{way}/") > 0
        assert way != "transaction" or greedy.count("transaction/") == 2 * accepted
    quota = quota_of(hosts, way)
    assert quota["exhausted"] and quota["rejections"]
    assert 0.9 * LIMIT <= accepted * len(VALUE) <= quota["used"] <= 1.1 * LIMIT


def test_a_cache_accepts_ten_times_its_quota_in_small_keys(hosts, access):
    hosts.kv("quota", "set", "cache", "--prefix", "cache/", "--memory", "16M", "--evict")

    def flood(name):
        with Clerk(access[0], credentials=access[1], timeout=60) as clerk:
            for batch in range(30):
                clerk.put_many({f"cache/{name}/{batch}/{number}": "v" * 10 for number in range(5000)})

    with ThreadPoolExecutor(THREADS) as pool:
        [*pool.map(flood, range(THREADS))]
    wait_until(lambda: 0.9 * LIMIT < quota_of(hosts, "cache")["used"] <= LIMIT, "the cache is at its limit")
    assert quota_of(hosts, "cache")["rejections"] == 0
