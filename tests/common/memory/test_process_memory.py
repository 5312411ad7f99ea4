"""How a server finds its memory limit, and how a host divides it."""

import resource

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.common.constants import MIB
from twisted_kv.common.memory.process_memory import (
    FILLING_SHARE,
    LIMIT_BYTES_MIN,
    ProcessMemory,
    capacity_of,
    check_resource_limits,
    limit_for,
)
from twisted_kv.errors import StartRefused
from twisted_kv.operations.hosts.memory_shares import claim_of, divide, pooled_claim
from twisted_kv.replica.status import ReplicaStatus
from twisted_kv.settings.server_settings import BadSettings, settings_from

GIB = 1024 * MIB
MACHINE = {"proc/meminfo": "MemTotal:  8388608 kB\nMemFree: 1 kB\nMemAvailable:  6291456 kB\n"}
V2 = {"proc/self/cgroup": "0::/system.slice/kv.service\n"}
SERVICE, SLICE = "sys/fs/cgroup/system.slice/kv.service/", "sys/fs/cgroup/system.slice/"
V1 = {"proc/self/cgroup": "5:cpu,cpuacct:/docker/abc\n4:memory:/docker/abc\n0::/\n"}
STAT = f"anon {100 * MIB}\nfile {900 * MIB}\nshmem 0\n"


@pytest.fixture
def limits(monkeypatch):
    """The resource limits of the process: kind → bytes."""
    found = {}
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (found.get(kind, resource.RLIM_INFINITY), 0))
    return found


@pytest.fixture
def memory_with(tmp_path, limits):
    def make(files, given_bytes=None):
        for name, text in (MACHINE | files).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}")
        return ProcessMemory(given_bytes, tmp_path)

    return make


@pytest.mark.parametrize(
    ("files", "limit_mib", "free_mib"),
    [
        ({}, 8192, 6144),
        (V2 | {SERVICE + "memory.max": "max\n", SERVICE + "memory.stat": STAT}, 8192, 6144),
        (V2 | {SERVICE + "memory.max": f"{GIB}\n", SERVICE + "memory.stat": STAT}, 1024, 924),
        (
            V2 | {SERVICE + "memory.max": 2 * GIB, SERVICE + "memory.high": GIB, SERVICE + "memory.stat": STAT},
            1024,
            924,
        ),
        (V2 | {SERVICE + "memory.max": "max", SLICE + "memory.max": GIB, SLICE + "memory.stat": STAT}, 1024, 924),
        (V2 | {SERVICE + "memory.max": 64 * GIB, SERVICE + "memory.stat": STAT}, 8192, 6144),
        ({"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": GIB, "sys/fs/cgroup/memory.stat": STAT}, 1024, 924),
        (
            V1
            | {"sys/fs/cgroup/memory/memory.limit_in_bytes": GIB}
            | {"sys/fs/cgroup/memory/memory.stat": f"rss 1\ntotal_rss {24 * MIB}\ntotal_cache {GIB}\n"},
            1024,
            1000,
        ),
        (V1 | {"sys/fs/cgroup/memory/docker/abc/memory.limit_in_bytes": "9223372036854771712\n"}, 8192, 6144),
        *[
            (
                V2 | {SERVICE + "memory.max": GIB, SERVICE + "memory.stat": f"{STAT}sock {200 * MIB}\n{kernel}"},
                1024,
                674,
            )
            for kernel in (
                f"kernel {80 * MIB}\nslab {70 * MIB}\nslab_reclaimable {30 * MIB}\n",
                f"pagetables {10 * MIB}\nslab {70 * MIB}\nslab_reclaimable {30 * MIB}\n",
            )
        ],
        ({"proc/self/cgroup": "no such format\n"}, 8192, 6144),
    ],
)
def test_the_lowest_limit_counts(memory_with, files, limit_mib, free_mib):
    assert memory_with(files).limit_and_free() == (limit_mib * MIB, free_mib * MIB)


@pytest.mark.parametrize("kind", [resource.RLIMIT_DATA, resource.RLIMIT_AS])
def test_a_resource_limit_applies_to_each_process_by_itself(memory_with, limits, kind):
    limits[kind] = GIB
    memory = memory_with({})
    assert (memory.read().limit_bytes, memory.shared_limit()) == (GIB, 8 * GIB)


def test_a_server_does_not_start_with_a_resource_limit_that_it_would_exceed_without_data(limits):
    check_resource_limits()
    limits[resource.RLIMIT_DATA] = 96 * MIB
    with pytest.raises(StartRefused, match="ulimit -d allows 96 MiB of memory: raise it to 128 MiB"):
        check_resource_limits()


def test_a_limit_that_changes_takes_effect(memory_with):
    memory = memory_with(V2 | {SERVICE + "memory.max": GIB, SERVICE + "memory.stat": STAT})
    memory_with({SERVICE + "memory.max": 2 * GIB})
    assert memory.read().limit_bytes == 2 * GIB
    memory.share_bytes = 300 * MIB
    assert memory.read().limit_bytes == 300 * MIB


def test_a_given_limit_replaces_the_found_one_but_not_what_is_free(memory_with):
    reading = memory_with({"proc/meminfo": "MemTotal: 8388608 kB\nMemAvailable: 102400 kB\n"}, 16 * GIB).read()
    assert reading == (16 * GIB, capacity_of(16 * GIB), (100 - 256) * MIB)


def test_a_system_without_proc_has_its_physical_memory(tmp_path, limits):
    assert LIMIT_BYTES_MIN < ProcessMemory(None, tmp_path).read().limit_bytes < 1 << 50


def settings_with(text):
    return settings_from("node", {"data": "d", "memory-max": text}, {})


@pytest.mark.parametrize("text", ["1G", "1g", "1GiB", "1Gi", " 1024 M ", "1024.0m", GIB, str(GIB)])
def test_sizes_as_people_write_them(text):
    assert settings_with(text).memory_max == GIB


@pytest.mark.parametrize("text", ["", "512", "1,5G", "-1", "G", "1e9", "10%", "127M", True, 1.5, "9" * 30])
def test_another_size_is_refused(text):
    with pytest.raises(BadSettings, match=r"memory-max.*(512M or 4G|with the unit)"):
        settings_with(text)


@given(st.integers(0, 1 << 42))
def test_the_limit_for_data_can_hold_them(size):
    assert capacity_of(limit_for(size)) >= size


def test_the_share_of_a_full_group_does_not_grow():
    status = ReplicaStatus(memory_limit=GIB, memory_need=capacity_of(GIB) * 17 // 16)
    assert claim_of(status) == GIB
    assert claim_of(status.updated(memory_demanded=2 * GIB)) == limit_for(2 * GIB)


@given(st.integers(1, 16), st.lists(st.integers(0, 20 * GIB), min_size=1, max_size=8))
def test_shares_stay_within_the_host_and_take_no_room_from_data(total_gib, claims):
    total, shares, claimed = total_gib * GIB, {}, {}
    for name, claim in enumerate(claims):
        if sum([max(LIMIT_BYTES_MIN, min(claimed[each], shares[each])) for each in shares]) + LIMIT_BYTES_MIN > total:
            break  # such a host gets no further server
        claimed[name], before = claim, shares
        shares = divide(total, claimed, before)
        assert total - len(shares) <= sum(shares.values()) <= total
        assert all(shares[each] >= min(claimed[each], before[each]) for each in before)


def test_pooled_memory_keeps_a_large_member_from_filling_up_when_members_are_added():
    total, need = 8 * GIB, 2 * GIB
    claims = {"old": limit_for(need)} | dict.fromkeys("abc", 0)
    assert capacity_of(divide(total, claims, {"old": total})["old"]) <= need + MIB
    shares = divide(total, claims, {"old": total}, is_pooled=True)
    assert need / capacity_of(shares["old"]) < FILLING_SHARE and total - 4 <= sum(shares.values()) <= total


def test_a_member_keeps_a_limit_for_the_memory_that_it_has_not_released():
    claims = dict.fromkeys("abcdefg", limit_for(128 * MIB)) | {"old": pooled_claim(limit_for(128 * MIB), GIB)}
    limit = divide(5 * GIB, claims, {"old": 5 * GIB}, is_pooled=True)["old"]
    assert limit - limit // 8 > 1.2 * GIB


@pytest.mark.parametrize("members", [1, 2, 15])
def test_one_member_can_fill_the_pooled_memory_but_not_exceed_the_host(members):
    total, need, shares = 8 * GIB, 0, {}
    for _ in range(50):
        claim = claim_of(ReplicaStatus(memory_limit=shares.get(0, 0), memory_need=need))
        shares = divide(total, dict.fromkeys(range(members), 0) | {0: claim}, shares, is_pooled=True)
        assert sum(shares.values()) <= total
        need = capacity_of(shares[0])
    assert shares[0] > 0.99 * (total - (members - 1) * (total // members // 2))
    claims = dict.fromkeys(range(members + 1), 0) | {0: int(0.9 * shares[0])}
    assert sum(divide(total, claims, shares, is_pooled=True).values()) <= total, "after a member was added"


@pytest.mark.parametrize(("members", "filling"), [(2, 1), (4, 1), (4, 3), (15, 2)])
def test_groups_that_fill_their_host_leave_the_others_room_to_grow(members, filling):
    total, shares = 8 * GIB, {}
    needs = dict.fromkeys(range(members), 10 * MIB)
    for step in range(100):
        claims = {
            name: claim_of(ReplicaStatus(memory_limit=shares.get(name, 0), memory_need=needs[name])) for name in needs
        }
        shares = divide(total, claims, shares, is_pooled=True)
        assert sum(shares.values()) <= total
        assert all(capacity_of(shares[name]) >= needs[name] - MIB for name in needs), (
            "no member loses its data's memory"
        )
        if step == 50:
            assert min(shares.values()) >= total // members // 2 - members
        needs |= {name: capacity_of(shares[name]) for name in range(filling if step < 50 else members)}
