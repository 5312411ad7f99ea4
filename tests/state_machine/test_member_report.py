import msgspec
import pytest

from twisted_kv.common.codec import Malformed
from twisted_kv.state_machine.members import (
    ServerProgress,
    encode_report,
    formed_members,
    parse_members,
    parse_report,
    report_of,
)

MEMBERS = formed_members({1: "a", 2: "b"}, {1: "tcp:a:1"})


def test_a_report_is_also_a_list_of_members() -> None:
    """An administrator or a server of another version may know only this."""
    report = report_of(MEMBERS, 1, (ServerProgress(2, True, 3),))
    assert parse_report(encode_report(report)) == report
    assert parse_members(encode_report(report)) == MEMBERS
    assert parse_report(msgspec.json.encode(MEMBERS).decode()) == report_of(MEMBERS)
    with pytest.raises(Malformed):
        parse_report("[")


@pytest.mark.parametrize(
    ("progress", "text"),
    [
        (ServerProgress(2, False), "no answer"),
        (ServerProgress(2, True), "has just been reached"),
        (ServerProgress(2, True, 0), "up to date"),
        (ServerProgress(2, True, 7), "7 entries behind"),
        (ServerProgress(2, True, 7, 1_000_000, 2_500_000), "has copied 1.0 of about 2.5 MB"),
    ],
)
def test_the_progress_in_words(progress: ServerProgress, text: str) -> None:
    assert progress.text == text
