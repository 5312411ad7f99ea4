import pytest

from twisted_kv.common.codec import Malformed
from twisted_kv.state_machine.claims import VOTERS_SPACE, Claims, GroupVoters


@pytest.fixture
def rows() -> dict[tuple[str, str], str]:
    """The rows as they are on disk."""
    return {}


@pytest.fixture
def claims(rows: dict[tuple[str, str], str]) -> Claims:
    def store(space: str, name: str, text: str | None) -> None:
        if text is None:
            del rows[space, name]
        else:
            rows[space, name] = text

    return Claims(store)


def test_the_first_claim_of_a_gid_stays(claims: Claims) -> None:
    """A gid that left and joined again can be claimed again."""
    assert (claims.claim(7, 1, "a"), claims.claim(7, 1, "b"), claims.claim(7, 3, "b")) == ("a", "a", "b")
    assert (claims.identity(7, 1), claims.identity(8, 1)) == ("a", "")


def test_the_voters_of_the_last_epoch_are_known(claims: Claims) -> None:
    """A message may come late, and one of a group without a claim is not stored."""
    claims.claim(7, 1, "a")
    for epoch in (2, 5, 4):
        claims.report_voters("a", GroupVoters(epoch, ((epoch, "tcp:a:1"),)))
        claims.report_voters("b", GroupVoters(epoch))
    assert claims.voters("a") == GroupVoters(5, ((5, "tcp:a:1"),))
    assert claims.voters("b") == GroupVoters()


def test_stored_rows_contain_all(claims: Claims, rows: dict[tuple[str, str], str]) -> None:
    claims.claim(7, 1, "a")
    claims.claim(7, 3, "a")
    claims.claim(8, 2, "b")
    claims.report_voters("a", GroupVoters(2, ((4, "tcp:a:1"),)))
    claims.report_voters("b", GroupVoters(1))
    claims.replace(8, "b", "")
    restored = Claims(lambda space, name, text: None)
    for (space, name), text in rows.items():
        restored.load(space, name, text)
    assert [*restored.rows()] == [*claims.rows()] == [(*key, rows[key]) for key in sorted(rows)]
    assert len(rows) == 3 and restored.voters("a").epoch == 2
    assert claims.replace(7, "a", "c") and not claims.replace(7, "a", "c")
    assert {*rows.values()} == {"c"}


def test_damaged_voters_are_reported(claims: Claims) -> None:
    with pytest.raises(Malformed, match="voters that cannot be read"):
        claims.load(VOTERS_SPACE, "a", "[")
