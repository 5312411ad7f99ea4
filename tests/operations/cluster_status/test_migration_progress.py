from typing import Any

from twisted_kv.common.status_fields import from_plain, to_plain
from twisted_kv.operations.cluster_status.migration_progress import all_with_rates, arriving_shards, with_rates
from twisted_kv.operations.cluster_status.report import ClusterReport, ConfigurationStatus, MemberStatus


def member(*copies: tuple[int, int, int]) -> MemberStatus:
    arriving = [{"shard": shard, "from": 1, "bytes": here, "total_bytes": total} for shard, here, total in copies]
    return from_plain(MemberStatus, {"node": 2, "arriving": arriving})


def rates(first: MemberStatus, second: MemberStatus, seconds: float) -> list[tuple[Any, Any]]:
    looked = with_rates(first, second, seconds)
    assert looked.node == 2
    return [(copy.bytes_per_second, copy.seconds_left) for copy in looked.arriving]


def test_a_rate_needs_two_reports() -> None:
    assert rates(member((7, 100, 900)), member((7, 300, 900)), 0.5) == [(400, 1.5)]


def test_a_copy_that_has_just_begun_has_no_rate() -> None:
    assert rates(member((7, 100, 900)), member((7, 300, 900), (8, 5, 50)), 1.0)[1] == (None, None)


def test_a_copy_that_does_not_progress_has_no_remaining_time() -> None:
    assert rates(member((7, 100, 900)), member((7, 100, 900)), 1.0) == [(0, None)]


def test_a_copy_larger_than_expected_has_no_time_left() -> None:
    assert rates(member((7, 100, 900)), member((7, 950, 900)), 1.0) == [(850, 0.0)]


def test_a_status_without_arriving_shards() -> None:
    status = from_plain(MemberStatus, {"node": 2})
    assert to_plain(with_rates(status, status, 1.0)) == {"node": 2, "arriving": []}


def cluster(**servers: MemberStatus) -> ClusterReport:
    members = [status.updated(endpoint=endpoint) for endpoint, status in servers.items()]
    return ClusterReport(controller=[], groups={100: members}, config=ConfigurationStatus(), unreachable=[])


def test_rates_of_all_members() -> None:
    first = cluster(a=member((7, 100, 900)))
    second = cluster(a=member((7, 300, 900)), b=member((7, 200, 900)))
    looked = all_with_rates(first, second, 2.0)
    assert [one.arriving[0].bytes_per_second for one in looked.groups[100]] == [100, None]
    assert looked.unreachable == []


def test_progress_is_that_of_the_member_with_most_bytes() -> None:
    assert [copy.bytes for copy in arriving_shards([member((7, 100, 900)), member((7, 300, 900)), member()])] == [300]
    assert list(arriving_shards([])) == []
