"""Quoted text is the same on every version of Python."""

from ast import literal_eval

import pytest

from twisted_kv.state_machine.quoting import quote


@pytest.mark.parametrize(
    ("text", "quoted"),
    [
        ("user/", "'user/'"),
        ("größe 中文", "'größe 中文'"),
        ("it's", '"it\'s"'),
        ("\\x41\n\x7f\x85", "'\\\\x41\\n\\x7f\\x85'"),
        ("\\é\\\\u4e2d", "'\\\\é\\\\\\\\u4e2d'"),
        ("a\xa0b\u202ec", "'a\\xa0b\\u202ec'"),
        ("\U0001f600\U0001fae8\U0010ffff", "'\\U0001f600\\U0001fae8\\U0010ffff'"),
    ],
)
def test_only_what_old_versions_can_print_is_not_escaped(text: str, quoted: str) -> None:
    """The second of the last three characters is not in the Unicode database of Python 3.11."""
    assert quote(text) == quoted and literal_eval(quoted) == text
