"""The examples in docs/start/concepts.md are right."""

import re
from pathlib import Path

from twisted_kv.state_machine.key_shards import shard_of

PAGE = (Path(__file__).resolve().parents[2] / "docs" / "start" / "concepts.md").read_text()


def test_the_shards_of_the_example_keys() -> None:
    first, second = re.findall(r"`(\{ada\}/\w+)`", PAGE)
    assert shard_of(first, 128) == shard_of(second, 128)
