"""``twisted_kv.dask.read``."""

import subprocess
import sys

import dask.config
import pytest

from tests.mapreduce.dask_processes import SECONDS
from twisted_kv import WrongType
from twisted_kv.dask import read


@pytest.mark.parametrize(
    "scheduler",
    [
        pytest.param("synchronous", marks=pytest.mark.slow),
        pytest.param("distributed", marks=[pytest.mark.long, pytest.mark.process]),
    ],
)
def test_all_keys_of_the_prefix_are_read(kv_store, clerk, request, scheduler):
    stored = {f"a/{n}": str(n) if n % 2 else bytes([n]) * 300_000 for n in range(20)}
    clerk.put_many(stored | {"b/1": ""})
    is_distributed = scheduler == "distributed"
    with request.getfixturevalue("two_workers").client() if is_distributed else dask.config.set(scheduler=scheduler):
        bag = read(kv_store.endpoint, "a/", timeout=SECONDS)
        assert bag.npartitions > 1
        assert sorted(bag.compute()) == sorted(stored.items())
        clerk.put("a/1", "later")
        assert ("a/1", "later") in bag.compute()
        assert read(None, "c/", timeout=SECONDS).compute() == []


@pytest.mark.slow
def test_a_bag_has_the_keys_of_shards_that_were_empty_when_it_was_made(kv_store, clerk):
    with dask.config.set(scheduler="synchronous"):
        clerk.put_many({f"a/{n}": "" for n in range(5)})
        bag = read(kv_store.endpoint, "a/", timeout=SECONDS)
        assert len(bag.take(5)) == 5
        clerk.put_many({f"a/{n}": "" for n in range(500)})
        assert bag.count().compute() == 500


def test_a_prefix_is_text(kv_store):
    with pytest.raises(WrongType):
        read(kv_store.endpoint, b"a/", timeout=SECONDS)


@pytest.mark.slow
@pytest.mark.parametrize("module", ["twisted_kv.dask", "twisted_kv.mapreduce"])
def test_without_dask(module):
    program = f"import sys; sys.modules['distributed'] = None; import {module}"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert ended.stderr.endswith("MapReduce needs Dask: pip install 'twisted-kv[mapreduce]'\n")
