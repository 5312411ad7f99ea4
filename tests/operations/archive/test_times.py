"""Times are read as people type them, and an unclear one is rejected."""

import time
from contextlib import suppress
from datetime import UTC, datetime
from math import inf

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from twisted_kv.operations.archive.times import exact_text, parse_time

NOW = datetime(2027, 1, 2, 23, 30, tzinfo=UTC).timestamp()


@pytest.fixture(autouse=True, scope="module")
def in_oslo():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("2027-01-02T09:14:07Z", "2027-01-02T09:14:07Z"),
        (" 2027-01-02t09:14:07z ", "2027-01-02T09:14:07Z"),
        ("2027-01-02T09:14:07+0000", "2027-01-02T09:14:07Z"),
        ("2027-01-02\N{NO-BREAK SPACE}9:14 UTC", "2027-01-02T09:14:00Z"),
        ("2027-01-02 09:14:07,25 -05:30", "2027-01-02T14:44:07.250Z"),
        ("2027-01-02 09:14:07.123456789+01", "2027-01-02T08:14:07.123Z"),
        ("20270102T091407Z", "2027-01-02T09:14:07Z"),
        ("2027-01-02 09:14", "2027-01-02T08:14:00Z"),
        ("2027-07-02 09:14", "2027-07-02T07:14:00Z"),
        ("2027-01-02", "2027-01-01T23:00:00Z"),
        ("0:10", "2027-01-02T23:10:00Z"),
        ("0:10Z", "2027-01-02T00:10:00Z"),
        ("2026-10-25 02:30+02:00", "2026-10-25T00:30:00Z"),
        ("10m ago", "2027-01-02T23:20:00Z"),
        ("1 Hour 30 minutes ago", "2027-01-02T22:00:00Z"),
        ("1.5d ago", "2027-01-01T11:30:00Z"),
        ("now", "2027-01-02T23:30:00Z"),
        ("Latest", "latest"),
    ],
)
def test_a_time_is_understood(text, meant):
    assert exact_text(parse_time(text, NOW).time) == meant


def test_a_local_time_is_echoed_in_both_zones():
    assert parse_time("2027-01-02 09:14", NOW).text == "2027-01-02T08:14:00Z (2027-01-02 09:14:00 CET, local time)"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("2026-10-25 02:30", r"occurs twice .* \+02:00 or \+01:00"),
        ("2027-03-28 02:30", "does not exist"),
        *[
            (text, "is not a time: write it like")
            for text in ("", "10m", "1 month ago", "01/02/2027", "2027-02-30", "2027-01-02+01:00", "09:14 EST", "0914")
        ],
        ("9" * 400 + "d ago", "is not a time"),
    ],
)
def test_an_unclear_time_is_rejected(text, message):
    with pytest.raises(ValueError, match=message):
        parse_time(text, NOW)


PIECES = [*"0129 tTzZ:+-.,\0é٣", "2027-01-02", "0001-01-01", "9999-12-31", "09:14", "24:00", "23:59", " ago", "m", "w"]


@pytest.mark.slow
@settings(max_examples=2000, deadline=None)
@given(st.lists(st.sampled_from(PIECES), max_size=7).map("".join))
def test_any_text_is_rejected_or_means_what_is_echoed(text):
    parsed = None
    with suppress(ValueError):
        parsed = parse_time(text, NOW)
    if parsed is not None and parsed.time != inf:
        assert parse_time(parsed.text.partition(" ")[0], NOW).time == parsed.time
