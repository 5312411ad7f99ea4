"""Records the requests that a Clerk sends to groups."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch


@contextmanager
def requests_of(clerk: Any) -> Iterator[list[str]]:
    """Yield a list, which has the verbs of the requests when the block has ended."""
    verbs: list[str] = []
    with patch.object(clerk.router.network, "call", wraps=clerk.router.network.call) as call:
        yield verbs
    verbs += [each.args[1] for each in call.call_args_list if each.args[1].startswith("kv")]
