import gzip
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.storage.text_files import NotText, decode_text, normalized_text, read_text, read_toml

TEXT = 'größe = "東京"\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends_are_normalized(encoding: str, end: str) -> None:
    assert normalized_text((TEXT * 2).replace("\n", end).encode(encoding)) == TEXT * 2


@given(st.text().filter(lambda text: "\0" not in text and text[:1] != "\ufeff"))
def test_utf8_is_always_recognized(text: str) -> None:
    assert decode_text(text.encode()) == text


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        (b"a\ngr\xfc\xdfe\n", "line 2: the byte 0xfc is not UTF-8"),
        (b"\xef\xbb\xbfa\ngr\xfc\xdfe\n", "line 2: the byte 0xfc is not UTF-8"),
        (b"\xff\xfea", "truncated"),
        (b"a\0b", "NUL"),
        ("東a".encode("utf-16-le"), "NUL"),
        (b"text\0text", "NUL"),
        (b"\0\0", "NUL"),
        (gzip.compress(b"a", mtime=0), "uncompressed text"),
        (b"PK\x03\x04\x14\0", "uncompressed text"),
        (b"REDIS0011\xfa", "uncompressed text"),
    ],
    ids=repr,
)
def test_other_files_are_refused_with_a_reason(raw: bytes, message: str) -> None:
    with pytest.raises(NotText, match=message):
        decode_text(raw)


def test_the_size_of_a_file_is_limited(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_text("x" * 10)
    assert read_text(str(path), 10) == "x" * 10
    with pytest.raises(NotText, match="more than 9 bytes"):
        read_text(str(path), 9)
    with pytest.raises(NotText, match="more than 100 bytes"):
        read_text("/dev/zero", 100)


def test_toml_files_may_have_other_encodings(tmp_path: Path) -> None:
    path = tmp_path / "file.toml"
    for encoding in ("utf-8-sig", "utf-16"):
        path.write_bytes(TEXT.replace("größe", "size").replace("\n", "\r\n").encode(encoding))
        assert read_toml(str(path)) == {"size": "東京"}


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("a = 1\nb = /var/lib\n", "Invalid value (at line 2, column 5): b = /var/lib; text is written in quotes"),
        ("a = 1\nnonsense\n", "Expected '=' after a key in a key/value pair (at line 2, column 9): nonsense"),
        (
            "a\u00a0= 1",
            "Expected '=' after a key in a key/value pair (at line 1, column 2): a\u00a0= 1; it has a no-break space "
            "(U+00A0), which TOML does not know",
        ),
        (
            "a = “b”",
            "Invalid value (at line 1, column 5): a = “b”; it has a left double quotation mark (U+201C), which TOML "
            "does not know",
        ),
        ("a = " + "[" * 5000, "nested too deeply"),
    ],
    ids=["unquoted", "no pair", "space", "quotes", "deep"],
)
def test_errors_in_toml_files(tmp_path: Path, text: str, line: str) -> None:
    path = tmp_path / "file.toml"
    path.write_text(text)
    with pytest.raises(ValueError) as caught:
        read_toml(str(path))
    assert str(caught.value) == line
