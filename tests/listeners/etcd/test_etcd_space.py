from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.listeners.etcd.space import FROM_KEY, Space
from twisted_kv.state_machine.configuration import shard_of

SPACE = Space("default")
KEYS = st.binary(min_size=1, max_size=20)


@given(KEYS, KEYS)
def test_stored_keys_have_the_order_of_etcd_and_one_shard(one: bytes, other: bytes) -> None:
    stored, end = SPACE.bounds(one, other)
    assert end is not None and SPACE.key_of(stored) == one
    assert other == FROM_KEY or ((stored < end) is (one < other))
    assert stored < SPACE.bounds(b"\0", FROM_KEY)[1]  # type: ignore[operator]
    assert shard_of(stored, 128) == shard_of(SPACE.prefix, 128)


def test_keys_that_only_native_clients_can_put() -> None:
    assert SPACE.key_of("{etcd:default}ключ") == "ключ".encode()
