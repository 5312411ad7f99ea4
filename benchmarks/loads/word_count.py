"""The word count on plain files: ``python -m benchmarks.loads.word_count TEXTS RESULT WORKERS``.

Without workers it is a sequential program. With workers it is Dask's ``foldby``, which adds up within each task.
"""

import json
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from operator import add, itemgetter
from pathlib import Path
from runpy import run_path
from typing import Any

import twisted_kv

# Not imported: that would import Dask in the sequential program.
EXAMPLE = run_path(str(Path(twisted_kv.__file__).parent / "mapreduce" / "examples" / "word_count.py"))


def pairs_of(files: list[Path], map: Callable[..., Any] = EXAMPLE["map"]) -> Iterator[tuple[str, int]]:
    """Yield what the map function yields for these files."""
    for file in files:
        yield from map(file.name, file.read_text(encoding="utf-8"))


def count_sequentially(files: list[Path]) -> dict[str, int]:
    """Return word → number."""
    groups: defaultdict[str, list[int]] = defaultdict(list)
    for word, one in pairs_of(files):
        groups[word].append(one)
    return {word: EXAMPLE["reduce"](word, ones) for word, ones in groups.items()}


def count_with_dask(files: list[Path], workers: int) -> dict[str, int]:
    """The same with as many workers and tasks as a job of twisted-kv."""
    from dask.bag import from_sequence

    from twisted_kv.mapreduce.job import TASKS_PER_THREAD
    from twisted_kv.mapreduce.workers import dask_client

    pairs = from_sequence(files, npartitions=TASKS_PER_THREAD * workers).map_partitions(pairs_of)
    counts = pairs.foldby(itemgetter(0), lambda total, pair: total + pair[1], 0, add, 0)
    with dask_client(None, workers) as client:
        return dict(client.compute(counts).result())


def main(texts: str, result: str, workers: str) -> None:
    """Count the words of the files in a directory, and write the numbers as JSON."""
    files = sorted(Path(texts).iterdir())
    counts = count_with_dask(files, int(workers)) if int(workers) else count_sequentially(files)
    Path(result).write_text(json.dumps(counts))


if __name__ == "__main__":
    main(*sys.argv[1:])
