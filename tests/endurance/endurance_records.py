"""The file of a run, to which all its processes append lines of JSON. Each has a ``kind``, and its time as ``at``."""

import json
import time
from collections import defaultdict
from pathlib import Path

FILE = "records.jsonl"


def record(kind: str, **fields: object) -> None:
    """Append a record to the file in the working directory."""
    with open(FILE, "ab", buffering=0) as file:
        file.write(json.dumps({"kind": kind, "at": round(time.time(), 3), **fields}).encode() + b"\n")


def read_records(directory: Path) -> dict[str, list[dict]]:
    """Return the complete records of a directory by their kind."""
    records = defaultdict(list)
    for each in map(json.loads, (directory / FILE).read_text().split("\n")[:-1]):
        records[each["kind"]].append(each)
    return records
