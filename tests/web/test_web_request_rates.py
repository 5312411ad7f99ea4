from typing import Any

from twisted_kv.web.request_rates import request_rates


def loads(reads: list[int], writes: list[int], **errors: int) -> dict[str, Any]:
    return {"requests": {"bounds": [0.01, 1.0], "latencies": {"read": reads, "write": writes}, "errors": errors}}


def test_the_increases_of_all_servers_are_merged() -> None:
    before = {"a": loads([0, 500, 0], [0, 0, 0], Overloaded=4), "b": loads([0, 0, 0], [0, 0, 0], WrongType=9)}
    now = {"a": loads([100, 500, 0], [0, 0, 0], Overloaded=10), "b": loads([0, 0, 0], [0, 0, 20], WrongType=9)}
    expected = {"median_ms": 6.0, "read_p99_ms": 9.9, "write_p99_ms": 1000.0, "errors": {"Overloaded": 3.0}}
    assert request_rates(before, now, 2.0) == expected
    assert request_rates(now, now, 2.0) == dict.fromkeys(expected) | {"errors": {}}


def test_older_new_and_restarted_servers_are_left_out() -> None:
    before = {"old": {"slow": None}, "restarted": loads([9, 0, 0], [0, 0, 0])}
    now = {"old": {"slow": None}, "restarted": loads([1, 1, 0], [0, 0, 0]), "new": loads([1, 0, 0], [0, 0, 0])}
    assert request_rates(before, now, 1.0) is None
