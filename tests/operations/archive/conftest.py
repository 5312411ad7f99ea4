import pytest

from tests.support.archive_commands import Commands
from tests.support.archived_cluster import archived_cluster


@pytest.fixture
def kv(tmp_path, monkeypatch, capfd):
    """The command line of a cluster that is being archived. It has no full backup yet."""
    with archived_cluster(tmp_path / "backups", members=1) as archived:
        yield Commands(archived, monkeypatch, capfd)
