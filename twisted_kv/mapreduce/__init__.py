"""MapReduce over the keys of the store, on Dask (docs/programming/mapreduce.md).

Begin with ``job``, which has ``run``. ``partitions`` reads the input, and ``output`` writes the results.
"""

from importlib.util import find_spec

if not (find_spec("dask") and find_spec("distributed")):
    raise ModuleNotFoundError("MapReduce needs Dask: pip install 'twisted-kv[mapreduce]'", name="dask")

from twisted_kv.mapreduce.functions import JobFailed
from twisted_kv.mapreduce.job import run
from twisted_kv.mapreduce.output import Replaced

__all__ = ["JobFailed", "Replaced", "run"]
