"""The seeded bugs fit the present source."""

from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.crash_points.crash_seeded_bugs import PLANTS


@pytest.mark.pure
@pytest.mark.parametrize("name", PLANTS)
def test_the_source_of_a_seeded_bug_is_found_once(name: str) -> None:
    module, old, new = PLANTS[name]
    spec = find_spec(module)
    assert spec is not None and spec.origin is not None
    source = Path(spec.origin).read_text()
    assert source.count(old) == 1
    compile(source.replace(old, new), spec.origin, "exec")
