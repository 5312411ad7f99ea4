"""Lets small shards be stored in parts, as large ones are."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from twisted_kv.state_machine.keys import key_table


@pytest.fixture(scope="module")
def stored_in_parts() -> Iterator[None]:
    """Shards with more than two keys are stored in parts."""
    with patch.object(key_table, "SPLIT_KEYS", 2):
        yield
