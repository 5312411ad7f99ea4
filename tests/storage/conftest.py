"""Fixtures for tests of data files."""

import pytest

from twisted_kv.storage.data_store import DataStore
from twisted_kv.storage.schema import DATA, empty_file


@pytest.fixture
def path(tmp_path):
    """An empty data file."""
    (tmp_path / DATA.file).write_bytes(empty_file(DATA))
    return str(tmp_path / DATA.file)


@pytest.fixture
def data(path, knobs):
    store = DataStore(path, "OFF", knobs.storage)
    yield store
    store.close()
