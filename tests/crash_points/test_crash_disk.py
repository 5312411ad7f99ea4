"""What may be missing on a disk after a power failure, and what may not."""

from random import Random

import pytest

from tests.crash_points.crash_disk import Disk, DiskState
from tests.crash_points.crash_recording import CREATED, EMPTIED, Record


class Script:
    """A disk that is controlled by short records."""

    def __init__(self):
        self.disk = Disk()

    def __call__(self, kind, payload=b"", fd=3, at=0, flags=0):
        body = payload if isinstance(payload, bytes) else payload.encode()
        return self.disk.apply(Record(kind, flags, 1, fd, at, body))

    def create(self, path, fd=3):
        self("O", path, fd=fd, flags=CREATED)

    def possible_states(self, count_max=1_000):
        """Return all possible directories, as sorted items."""
        disk_states = [self.disk.state_with(subset) for subset in self.disk.subsets(Random(1), count_max)]
        return {tuple(sorted(disk_state.files.items())) for disk_state in disk_states}


@pytest.fixture
def script():
    return Script()


def create_durable(script, path="f", content=b"old"):
    """Create a file whose content and name are durable."""
    script("O", "", fd=9)
    script.create(path)
    script("W", content)
    script("S")
    script("S", fd=9)


def test_synced_data_is_durable(script):
    create_durable(script)
    assert script.possible_states() == {(("f", b"old"),)}


def test_a_new_file_may_be_missing_until_its_directory_is_synced(script):
    script.create("f")
    script("W", b"x")
    script("S")
    assert script.possible_states() == {(), (("f", b"x"),)}


def test_any_unsynced_write_may_be_missing(script):
    create_durable(script, content=b"....")
    script("W", b"a", at=0)
    script("W", b"b", at=1)
    script("W", b"c", at=3)
    contents = {dict(items)["f"] for items in script.possible_states()}
    assert {b"....", b"ab.c", b"a...", b".b..", b"...c", b"ab..", b".b.c", b"a..c"} == contents


def test_later_writes_overwrite_earlier_ones(script):
    create_durable(script, content=b"....")
    script("W", b"aa")
    script("W", b"b")
    assert {dict(items)["f"] for items in script.possible_states()} == {b"....", b"ba..", b"aa..", b"b..."}


def test_a_truncate_and_a_later_write(script):
    create_durable(script, content=b"12345")
    script("T", at=2)
    script("W", b"x", at=3)
    assert {dict(items)["f"] for items in script.possible_states()} == {b"12345", b"12\0x", b"12", b"123x5"}


def test_opening_with_truncation_empties_the_file(script):
    create_durable(script)
    script("O", "f", fd=5, flags=EMPTIED)
    assert {dict(items)["f"] for items in script.possible_states()} == {b"old", b""}


def test_a_write_is_torn_at_sectors_and_pages(script):
    create_durable(script, content=b"." * 5_000)
    script("W", b"x" * 4_800, at=100)
    torn = {dict(items)["f"].count(b"x") for items in script.possible_states()}
    assert {0, 4_800, 412, 924, 3_996} <= torn
    assert all(count in (0, 4_800) or (count - 412) % 512 == 0 or (4_800 - count - 412) % 512 == 0 for count in torn)


def test_names_are_lost_in_any_order(script):
    create_durable(script, "a", b"1")
    script.create("b", fd=4)
    script("W", b"2", fd=4)
    script("S", fd=4)
    script("S", fd=9)
    script("R", "a\0c")
    script("R", "b\0d")
    names = {tuple(path for path, _ in items) for items in script.possible_states()}
    assert names == {("a", "b"), ("b", "c"), ("a", "d"), ("c", "d")}
    script("S", fd=9)
    assert script.possible_states() == {(("c", b"1"), ("d", b"2"))}


def test_an_unlink_may_be_undone(script):
    create_durable(script)
    script("U", "f")
    assert script.possible_states() == {(), (("f", b"old"),)}


def test_a_file_needs_its_directory(script):
    script("D", "d")
    script("O", "d", fd=8)
    script.create("d/f")
    script("W", b"x")
    script("S")
    script("S", fd=8)
    assert script.possible_states() == {(), (("d", None), ("d/f", b"x"))}


def test_a_later_sync_does_not_save_writes_of_a_failed_one(script):
    create_durable(script, content=b"....")
    script("W", b"a")
    script("s")
    script("W", b"b", at=3)
    script("S")
    assert {dict(items)["f"] for items in script.possible_states()} == {b"...b", b"a..b"}


def test_data_written_again_after_a_failed_sync_is_durable(script):
    create_durable(script, content=b"....")
    script("W", b"aaa")
    script("s")
    script("W", b"bb", at=1)
    script("S")
    assert {dict(items)["f"] for items in script.possible_states()} == {b".bb.", b"abb."}


def test_only_changes_are_crash_points(script):
    script("O", "", fd=9)
    script.create("f")
    assert script("W", b"x")
    assert script("S")
    assert not script("S")
    assert not script("O", "f", fd=4)


def test_no_changes_and_all_changes_are_always_checked(script):
    create_durable(script, content=b"." * 20)
    for at in range(20):
        script("W", b"x", at=at)
    subsets = script.disk.subsets(Random(1), 10)
    assert len(subsets) == 10 and len(set(subsets)) == 10
    contents = {script.disk.state_with(subset).files["f"] for subset in subsets}
    assert {b"." * 20, b"x" * 20} <= contents


def test_the_digest_depends_on_names_and_contents():
    disk_states = [{"a": b"1"}, {"a": b"2"}, {"b": b"1"}, {"a": None}, {"a": b""}, {"a": b"1", "b": b""}]
    assert len({DiskState(files).digest() for files in disk_states}) == len(disk_states)
