"""The version of a key changes with every change of the key, also if it is absent before and afterward."""

import pytest

from twisted_kv.state_machine.keys.key_table import REVISION_ROW, REVISION_SPACE, KeyTable
from twisted_kv.state_machine.settings import MACHINE_SETTINGS
from twisted_kv.state_machine.slices import finish


def delete_alone(keys):
    keys.change("a", None)
    return keys


def delete_in_transaction(keys, others=0):
    finish(keys.store_all(dict.fromkeys(["a", *map(str, range(others))]), {}))
    return keys


def delete_and_restart(keys):
    restarted = KeyTable()
    restarted.load(REVISION_SPACE, {REVISION_ROW: str(delete_alone(keys).revision)})
    return restarted


@pytest.mark.parametrize(
    "delete",
    [
        delete_alone,
        delete_in_transaction,
        lambda keys: delete_in_transaction(keys, MACHINE_SETTINGS.deleted_keys),
        delete_and_restart,
    ],
)
def test_a_key_that_comes_and_goes_has_rising_versions(delete):
    keys = KeyTable()
    absent = keys.version_of("a")
    keys.change("a", "x")
    present = keys.version_of("a")
    assert 0 < -absent < present < -delete(keys).version_of("a")


@pytest.mark.parametrize("value", ["text", "é", b"bytes", ""])
def test_the_version_of_an_existing_key_is_its_revision(value):
    keys = KeyTable()
    keys.revision = 2**62
    keys.change("a", value)
    assert keys.version_of("a") == keys.entry("a").revision


def test_deletions_rarely_change_the_versions_of_other_keys():
    keys, names = KeyTable(), [f"absent{number}" for number in range(200)]
    before = [*map(keys.version_of, names)]
    for number in range(10):
        keys.change(f"other{number}", None)
    assert sum(keys.version_of(name) != version for name, version in zip(names, before, strict=True)) < 12
