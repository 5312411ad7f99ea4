"""MapReduce over the store's keys, built on Dask. See docs/programming/mapreduce.md.

Start with ``run``, the entry point, in the ``job`` module. ``partitions`` reads the input, and ``output`` writes the
results.
"""

from importlib.util import find_spec

if not (find_spec("dask") and find_spec("distributed")):
    raise ModuleNotFoundError("MapReduce needs Dask: pip install 'twisted-kv[mapreduce]'", name="dask")

from twisted_kv.mapreduce.functions import JobFailed
from twisted_kv.mapreduce.job import run
from twisted_kv.mapreduce.output import Replaced

__all__ = ["JobFailed", "Replaced", "run"]
