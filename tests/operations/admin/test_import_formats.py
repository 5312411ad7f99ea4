"""Files for ``load``. The exports have the formats of etcdctl 3.5, Consul 1.20 and redis-cli 7.0."""

import csv
import io
import json
import re
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from twisted_kv.operations.admin import import_formats
from twisted_kv.operations.admin.import_formats import BadEntry, EntryReader, read_lines

ETCD = (
    b'{"header":{"cluster_id":1715426195391287628,"member_id":865312067528504062,"revision":5,"raft_term":2},"kvs":['
    b'{"key":"ZW1wdHk=","create_revision":3,"mod_revision":3,"version":1},'
    b'{"key":"Z3LDtsOfZQ==","create_revision":4,"mod_revision":4,"version":1,"value":"YQpi"},'
    b'{"key":"cmF3","create_revision":5,"mod_revision":5,"version":1,"value":"/wA="}],"count":3}\n'
)
ETCD_WITHOUT_KEYS = b'{"header":{"cluster_id":1715426195391287628,"revision":5,"raft_term":2}}\n'
CONSUL = b"""[
\t{
\t\t"key": "app/",
\t\t"flags": 0,
\t\t"value": ""
\t},
\t{
\t\t"key": "app/port",
\t\t"flags": 42,
\t\t"value": "ODA4MA=="
\t}
]
"""
CONSUL_HTTP = (
    b'[{"LockIndex":0,"Key":"a","Flags":0,"Value":"Yg==","CreateIndex":69,"ModifyIndex":87},'
    b'{"LockIndex":0,"Key":"c","Flags":0,"Value":null,"CreateIndex":70,"ModifyIndex":70}]'
)


ONE_OBJECT = (
    'no "key"; if the file has only this object, and its names are the keys, '
    "jq -c 'to_entries[]' FILE | twisted-kv load - loads it"
)


def lines_of(content: bytes) -> Any:
    return read_lines(io.BufferedReader(io.BytesIO(content)))


def read(content: bytes) -> dict[str, Any]:
    return {entry.key: entry.value for entry in EntryReader(lines_of(content))}


def refused(content: bytes) -> str:
    read_from = EntryReader(lines_of(content))
    with pytest.raises(BadEntry) as caught:
        list(read_from)
    assert "\n" not in str(caught.value)
    return f"{read_from.noun} {caught.value.number}: {caught.value}"


@pytest.mark.parametrize(
    ("content", "data"),
    [
        (ETCD, {"empty": "", "größe": "a\nb", "raw": b"\xff\0"}),
        (ETCD_WITHOUT_KEYS, {}),
        (json.dumps(json.loads(ETCD), indent=2).encode(), {"empty": "", "größe": "a\nb", "raw": b"\xff\0"}),
        (CONSUL, {"app/": "", "app/port": "8080"}),
        (json.dumps(json.loads(CONSUL)).encode(), {"app/": "", "app/port": "8080"}),
        (CONSUL_HTTP, {"a": "b", "c": ""}),
        (b"[]\n", {}),
    ],
    ids=["etcd", "etcd without keys", "etcd by jq", "consul", "consul by jq -c", "consul's HTTP", "nothing"],
)
def test_exports_of_other_stores_are_read(content: bytes, data: dict[str, Any]) -> None:
    assert read(content) == data


@pytest.mark.parametrize(
    "entry",
    [
        {"key": "YQ==", "create_revision": 3, "mod_revision": 3, "version": 1, "value": "Yg==", "lease": 7587862072},
        {"key": "YQ==", "create_revision": "3", "mod_revision": "3", "version": "1", "value": "Yg==", "lease": "75"},
        {"LockIndex": 1, "Key": "a", "Flags": 0, "Value": "Yg==", "Session": "adf4238a-882b-9ddc-4a9d-5b6758e4159e"},
        {"shard": 0, "num": 1, "key": "a", "value": "b", "kind": "text", "bytes": 1, "ttl": None, "lease": 75},
    ],
    ids=["etcd", "etcd's HTTP", "consul's HTTP", "inspect"],
)
def test_entries_that_belong_to_a_client_are_recognised(entry: dict[str, Any]) -> None:
    """Locks, for example. Copied without their lease, they would be held for ever."""
    without = {name: value for name, value in entry.items() if name not in ("lease", "Session")}
    for fields, has_lease in (entry, True), (without, False):
        [found] = EntryReader(lines_of(json.dumps(fields).encode()))
        assert found[:5] == (1, "a", "b", None, has_lease)


@pytest.mark.parametrize("export", [json.loads(ETCD)["kvs"], json.loads(CONSUL)], ids=["etcd", "consul"])
def test_entries_that_jq_has_extracted_are_read(export: list[Any]) -> None:
    """With ``jq -c '.[]'``, one per line, and without ``-c``."""
    whole = read(json.dumps(export).encode())
    assert read("".join(json.dumps(each) + "\n" for each in export).encode()) == whole
    assert read("".join(json.dumps(each, indent=2) + "\n" for each in export).encode()) == whole


def test_our_own_format_may_be_an_array_or_have_several_lines_per_entry() -> None:
    own = [{"key": "a", "value": "b"}, {"key": "c", "value_base64": "/w=="}]
    data = {"a": "b", "c": b"\xff"}
    assert read(json.dumps(own).encode()) == data
    assert read(json.dumps(own, indent=4).encode()) == data
    assert read("\n".join(json.dumps(each, indent=4) for each in own).encode()) == data


def test_the_first_line_may_be_indented() -> None:
    indented = "\n".join(f"  {line}" for line in json.dumps([{"key": "a", "value": "b"}], indent=2).split("\n"))
    assert read(indented.encode()) == {"a": "b"}


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        (b'{"key": "port", "value": 8080}', 'line 1: "value" is a number, not text: write "8080" for 8080'),
        (b'{"key": 8080, "value": "x"}', 'line 1: "key" is a number, not text: write "8080" for 8080'),
        (b'{"key": "a", "value": true}', 'line 1: "value" is true or false, not text: write "true" for true'),
        (b'{"key": "a", "value": null}', 'line 1: "value" is null: leave the line out, or write "" for an empty text'),
        (b'{"key": "a", "value": [1]}', 'line 1: "value" is an array, not text: write "[1]" for [1]'),
        (b'{"key": "a"}', 'line 1: no "value" and no "value_base64"'),
        (b'{"key": "a", "value": "b", "size": 3}', 'only "key", its value and "ttl" can be stored, not "size"'),
        (b'{"key": "a", "value": "b", "ttl": "3"}', 'line 1: "ttl" is "3", not the seconds until the key expires'),
        (b'{"key": "a", "value": "b", "ttl": 0}', 'line 1: "ttl" is 0, not the seconds until the key expires'),
        (b'{"a": "b", "c": "d"}', f"line 1: {ONE_OBJECT}"),
        (b'{\n"a": "b",\n"c": "d"\n}', f"entry 1: {ONE_OBJECT}"),
        (
            b'{"Key": "user/1", "VALUE ": "Ann"}',
            'no "key", but "Key", which must be "key", "VALUE ", which must be "value"',
        ),
        (b'[{"key": "a", "value": "b"}, "c"]', 'entry 2: it is a text, not an object with "key" and "value"'),
        (b'{"key": "a", "value": "b"}\nnull', 'line 2: it is null, not an object with "key" and "value"'),
        (b'"port","8080"\n', "header key,value; if it is CSV of redis-cli"),
        (b"name,number\nport,8080\n", "line 1: neither a JSON line such as"),
        (b"key,value,note\n", 'line 1: the header may have key, value, value_base64, ttl, each once: remove "note"'),
        (b'key,value\na,"b\nc"\n\nd,e,f\n', "line 5: the row has more cells than the header"),
        (b'key,value\na,"b\nc,d\n', "line 2: not CSV (unexpected end of data)"),
        (b",key,value\nfirst,a,b\n", "line 2: column 1 has no name in the header"),
        (b"key,value\na\n", 'line 2: no "value"'),
        (b"key;value;ttl\na;b;3,600\n", 'line 2: "ttl" is 3,600: write it without separators of thousands'),
        (b"key;value;ttl\na;b;1.234,5\n", "with a decimal point"),
        (
            b"key|value\na|1\nTime: 2 ms\n",
            "line 3: no \"value\", since the line has no '|': remove it if it is a footer",
        ),
        (b'key\tvalue\na\t"b" c\n', "load it with --escapes"),
        (b"key,value\na,b\\,c\n", "load it with --escapes"),
        (b"key,value\na,gr\xfc\n", "line 2: the byte 0xfc is not UTF-8"),
        (b'{"key" "a"}', "line 1: not JSON (Expecting ':' delimiter at character 8)"),
        (b'{"key": "a",\n"value" "b"}', "entry 1: not JSON (Expecting ':' delimiter at line 2, character 9)"),
        (b"9" * 5000, "line 1: neither a JSON line"),
        (b"[" * 100_000, "line 1: not JSON (nested too deeply)"),
        (b"[\n" + b"9" * 5000 + b"]", "entry 1: not JSON ("),
        (b'{"key":"/w==","create_revision":2,"mod_revision":2,"version":1}', r"line 1: the key b'\xff' is not UTF-8"),
        (b'{"key": "a", "flags": 0, "value": "?"}', 'line 1: "value": '),
        (b'{"key": "a", "flags": 0, "value": 3}', 'line 1: "value" is a number, not base64'),
        (b'{"key": "a", "value": "b"}\n{"key": "gr\xfc", "value": ""}', "line 2: the byte 0xfc is not UTF-8: save"),
        (b'[\n"gr\xfc"]', "entry 1: the byte 0xfc is not UTF-8: save"),
        (b"\x1f\x8b\x08\0", "line 1: the byte 0x8b is not UTF-8: save the file as uncompressed text"),
        (b"\0" * 100, "line 1: neither a JSON line"),
        ('{"key": "a", "value": "b"}'.encode("utf-16")[:-1], "line 1: it is not utf-16-le (truncated data)"),
    ],
    ids=lambda given: repr(given[:40]),
)
def test_errors_have_their_cause(content: bytes, complaint: str) -> None:
    assert complaint in refused(content)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_any_line_ends_and_encodings_are_read(encoding: str, end: str) -> None:
    text = end.join(['{"key": "größe", "value": "a\\r\\nb"}', "", '{"key": "b", "value": "c"}', ""])
    assert read(text.encode(encoding)) == {"größe": "a\r\nb", "b": "c"}


def test_a_byte_order_mark_inside_a_file_is_skipped() -> None:
    line = '\ufeff{"key": "%s", "value": ""}\n'
    assert read((line % "a" + line % "b").encode()) == {"a": "", "b": ""}


def test_a_line_that_has_only_a_byte_order_mark_is_empty() -> None:
    """Editors save an empty file like that, and ``cat`` joins it to others."""
    mark, line = b"\xef\xbb\xbf", b'{"key": "a", "value": "b"}\n'
    assert read(line + mark) == read(line + mark + b"\r\n" + line) == read(mark + mark + b"\n" + line) == {"a": "b"}


class Pipe(io.RawIOBase):
    """Returns its chunks one by one, and fails if it is read after the last."""

    def __init__(self, *chunks: bytes) -> None:
        super().__init__()
        self.chunks = [*chunks]

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        assert self.chunks, "it reads more than it needs"
        chunk = self.chunks.pop(0)
        buffer[: len(chunk)] = chunk
        return len(chunk)


def test_a_line_is_read_when_it_arrives() -> None:
    """From a pipe that stays open."""
    lines = read_lines(io.BufferedReader(Pipe(b'{"key"', b': "a", "value": "b"}\n')))
    assert next(iter(EntryReader(lines))).key == "a"


@pytest.mark.slow
def test_an_endless_line_is_refused() -> None:
    endless = Pipe(*[b"x" * 8192] * (import_formats.LINE_BYTES_MAX // 8192 + 2))
    with pytest.raises(BadEntry, match=f"more than {import_formats.LINE_BYTES_MAX} bytes"):
        list(EntryReader(read_lines(io.BufferedReader(endless))))


def test_a_large_export_is_refused_with_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(import_formats, "LINE_BYTES_MAX", 60)
    assert "jq -c '.[]' FILE | twisted-kv load -" in refused(CONSUL)
    assert "jq -c '.kvs[]' FILE | twisted-kv load -" in refused(
        ETCD.replace(b',"kvs"', b',\n"kvs"').replace(b",", b",\n")
    )


def test_the_document_has_the_recommended_command() -> None:
    assert (
        import_formats._REDIS_ADVICE in (Path(__file__).parents[3] / "docs" / "other-clients" / "redis.md").read_text()
    )


@pytest.mark.slow
@given(
    st.dictionaries(st.text("ab,; \"'", min_size=1).filter(str.strip), st.text("a,;|\t \"'\r\nü{}")),
    st.sampled_from(",;\t|"),
    st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]),
)
def test_csv_is_read_as_it_was_written(pairs: dict[str, str], delimiter: str, quoting: Any, encoding: str) -> None:
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter, quoting=quoting).writerows([("key", "value"), *pairs.items()])
    assert read(text.getvalue().encode(encoding)) == pairs


@given(st.lists(st.tuples(st.text('a ,"\n\t'), st.text(" ", max_size=2), st.text(" ", max_size=2))))
def test_padding_is_removed_only_outside_quotes(cells: list[tuple[str, str, str]]) -> None:
    rows = [f'k{after},{before}"{value.replace('"', '""')}"{after}\n' for value, before, after in cells]
    assert read_table("key , value\n" + "".join(rows))[0] == [("k", value, None) for value, _, _ in cells]


@pytest.mark.slow
@given(st.text('keyvalut,;"\r\n \x001'))
def test_any_text_below_a_header_is_read_or_refused_with_its_line(rows: str) -> None:
    with suppress(BadEntry):
        assert all(isinstance(value, str) for value in read(b"key,value,ttl\n" + rows.encode()).values())


@pytest.mark.parametrize(
    "content",
    [
        b'sep=;\r\nSettings;;\r\n;;\r\n VALUE ; Key ;\r\na 12" pizza;k;\r\n   \r\n;;\r\n',
        b'key, value\rk, "a 12"" pizza"',
        b'key\tvalue\tvalue_base64\tttl\nk\ta 12" pizza\t\t5\n',
    ],
)
def test_csv_as_people_save_it(content: bytes) -> None:
    assert read(content) == {"k": 'a 12" pizza'}


@pytest.mark.parametrize(
    "content",
    [
        "key     , value\nhost    , db1  \ntimeout , 30\n",
        "key, value\nhost   , db1\ntimeout, 30 \n",
        "key    ;value\nhost   ;db1\ntimeout;30\n",
        '"key"     , "value"\n"host"    , "db1"  \n"timeout" , "30"',
        "key    \tvalue\nhost   \tdb1\ntimeout\t30\n",
        "| key     | value |\n| host    | db1   |\n| timeout | 30    |\n",
        ",key,value\n0,host,db1\n1,timeout,30\n",
        '"","key","value"\n"1","host","db1"\n"2","timeout","30"\n',
    ],
)
def test_padding_and_the_numbers_of_rows_are_not_stored(content: str) -> None:
    assert read(content.encode()) == {"host": "db1", "timeout": "30"}


def test_quotes_keep_their_spaces_in_padded_columns() -> None:
    assert read(b'key  , value\n" a " , "b,""c""\n d " \ne    ,\n') == {" a ": 'b,"c"\n d ', "e": ""}
    assert refused(b'key , value\na , "b\nc" \nd , "e" f\n').startswith("line 4: not CSV")


@pytest.mark.parametrize(
    "content",
    [
        "| key | value |\n|---|:-:|\n| a | b |\n",
        "key | value\n--- | ---\na | b\n",
        "+-----+-------+\n| key | value |\n+-----+-------+\n| a   | b     |\n+-----+-------+\n",
        " key | value \n-----+-------\n a   | b\n(1 row)\n",
        "key,value\n---,-----\na,b\n",
        "key  value\na    b\n",
        "┌─────┬───────┐\n│ key │ value │\n├─────┼───────┤\n│ a   │ b     │\n",
    ],
)
def test_a_printed_table_is_refused_before_its_first_row(content: str) -> None:
    with pytest.raises(BadEntry, match="a table as it is printed"):
        next(iter(EntryReader(content.splitlines(keepends=True))))


@pytest.mark.parametrize(
    ("content", "pairs", "note"),
    [
        ("key,value\na,1\nvalue,Key\nb,2\n", "a=1;value=Key;b=2", "line 3: read as a row"),
        ("key,value\na,1\nvalue,key\n2,b\n", "a=1;b=2", "line 3: read as the header"),
        ("key,value\na,1\nKey,Value\nb,2\n", "a=1;b=2", "line 3: read as the header"),
        ("a,1\nb,2\nkey,value\nc,3\n", "c=3", "line 1 and 1 more: skipped"),
        ("Title,\nkey,value\nc,3\nTitle,\n", "c=3", "line 4: skipped"),
        ("key,value\na,1\nb  ,2\nc, 3\n", "a=1;b  =2;c= 3", "line 3 and 1 more: stored with the spaces"),
        ('sep=,\nkey,value\n"a ","b"\n\ufeffvalue,key\n2,b\n', "a =b;b=2", ""),
    ],
)
def test_a_line_that_may_be_meant_otherwise_gets_a_note(content: str, pairs: str, note: str) -> None:
    entries = EntryReader(content.splitlines(keepends=True))
    assert ";".join(f"{entry.key}={entry.value}" for entry in entries) == pairs
    assert entries.notes[-1].startswith(note) if note else not entries.notes


def test_a_file_without_a_header_gets_no_note_about_one() -> None:
    entries = EntryReader(["a,1\n", "b,2\n"])
    with pytest.raises(BadEntry, match="nor CSV with the header"):
        list(entries)
    assert not entries.notes


def test_the_key_of_a_lock_in_an_old_dump_has_a_lease() -> None:
    lines = [json.dumps({"key": key, "value": ""}) for key in ("lock/{a}/00000000000000ff", "lock/{a}/note")]
    assert [entry.has_lease for entry in EntryReader(lines)] == [True, False]


@pytest.mark.parametrize(
    "second",
    [
        "\ufeffkey,value\r\nb,2\r\n",
        '\ufeff"Key","Value"\r\n"b","2"\r\n',
        "value,key\n2,b\n",
        "key;ttl;value\nb;;2\n",
        "\ufeffSettings,\r\nkey,value\r\nb,2\r\n",
    ],
)
def test_each_of_several_joined_tables_has_its_own_header(second: str) -> None:
    lines = f"\ufeffSettings,\r\nkey,value\r\na,1\r\n{second}".splitlines(keepends=True)
    assert [(entry.key, entry.value) for entry in EntryReader(lines)] == [("a", "1"), ("b", "2")]


def test_a_joined_table_with_an_unknown_header_is_refused() -> None:
    with pytest.raises(BadEntry, match="another file begins here") as raised:
        list(EntryReader(["key,value\n", 'a,"1\n', 'key,value"\n', "\ufeffname,text\n", "b,2\n"]))
    assert raised.value.number == 4


@pytest.mark.parametrize(
    ("delimiter", "ttl", "seconds"),
    [
        (";", "86.400", None),
        ("\t", "1.234", None),
        (",", "3.600", None),
        (",", "1.234", 1.234),
        (";", "0.500", 0.5),
        (";", "86.4000", 86.4),
    ],
)
def test_a_time_to_live_that_can_mean_two_numbers_is_refused(delimiter: str, ttl: str, seconds: float | None) -> None:
    entries = EntryReader([delimiter.join(row) for row in (("key", "value", "ttl"), ("a", "1", ttl))])
    if seconds is None:
        with pytest.raises(BadEntry, match=f"write {ttl.replace('.', '')} or {ttl}0"):
            list(entries)
    else:
        assert [entry.ttl for entry in entries] == [seconds]


@pytest.mark.parametrize(
    ("exports", "gaps"),
    [
        ([(2, {"more": True, "count": 50})], ["2 of 50"]),
        ([(2, {"more": True})], ["2 of more"]),
        ([(0, {"count": "50"})], ["0 of 50"]),
        ([(2, {"more": True, "count": 3}), (1, {"count": 1})], []),
        ([(2, {"more": True, "count": 9}), (1, {"count": 1})], ["2 of 9"]),
    ],
)
def test_an_export_of_etcd_that_lacks_keys_is_a_problem(
    exports: list[tuple[int, dict[str, object]]], gaps: list[str]
) -> None:
    pair = {"key": "YQ==", "create_revision": 2, "mod_revision": 2, "value": "Yg=="}
    entries = EntryReader([json.dumps({"header": {}, "kvs": [pair] * count, **facts}) for count, facts in exports])
    assert len(list(entries)) == sum(count for count, _ in exports)
    assert [problem.partition("it has ")[2].partition(" keys")[0] for problem in entries.problems] == gaps


def read_table(content: str, has_escapes: bool | None = None) -> tuple[list[tuple[Any, ...]], str]:
    """Return key, value and time to live of each row, and the notes."""
    entries = EntryReader(re.findall(".*\n|.+", content), has_escapes)
    return [entry[1:4] for entry in entries], " ".join(entries.notes)


@pytest.mark.parametrize("footer", ["(2 rows)", "(2 Zeilen)", "(2 rows affected)", "2 rows selected."])
def test_the_number_of_rows_is_skipped(footer: str) -> None:
    rows, notes = read_table(f"key|value\na|1\nb|(2 rows)\n{footer}\n")
    assert rows == [("a", "1", None), ("b", "(2 rows)", None)] and notes.startswith("line 4: skipped")


@pytest.mark.parametrize(("ttl", "seconds"), [("3600,0", 3600), ("0,25", 0.25), ("NULL", None), ("\\N", None)])
def test_a_time_to_live_as_other_programs_write_it(ttl: str, seconds: float | None) -> None:
    assert read_table(f"key;value;ttl\na;b;{ttl}\n")[0] == [("a", "b", seconds)]


@pytest.mark.parametrize(
    ("content", "value"),
    [
        ("key\tvalue\na\tC:\\\\temp\n", "C:\\temp"),
        ("key\tvalue\na\t1\\n2\\t\\0\r\n", "1\n2\t\0"),
        ("key|value\na|1\\n2\n", "1\n2"),
        ('key\tvalue\nz\tplain\na\t"text"\n', '"text"'),
        ('"key","value"\n"a","C:\\\\temp"\n', "C:\\temp"),
    ],
)
def test_a_table_with_escapes_gets_a_note_until_an_option_settles_it(content: str, value: str) -> None:
    rows, notes = read_table(content)
    assert rows[-1] != ("a", value, None) and "--escapes" in notes and "--no-escapes" in notes
    assert read_table(content, False) == (rows, "")
    assert read_table(content, True) == ([*rows[:-1], ("a", value, None)], "")


@pytest.mark.parametrize(
    "content", ["key\tvalue\na\tC:\\Users\n", 'key\tvalue\na\t"1\t2"\n', 'key,value\na,"{""b"": ""1\\n\\\\""}"\n']
)
def test_a_table_without_escapes_gets_no_note(content: str) -> None:
    assert read_table(content)[1] == ""


@pytest.mark.parametrize(
    ("row", "complaint"),
    [("a\t\\N\n", '"value" is null'), ("a\tC:\\Users\n", "--no-escapes"), ("a\tb\\", "--no-escapes")],
)
def test_a_row_with_wrong_escapes_is_refused(row: str, complaint: str) -> None:
    with pytest.raises(BadEntry, match=complaint):
        read_table("key\tvalue\n" + row, True)


@pytest.mark.parametrize(
    ("content", "advice"),
    [
        ('key\tvalue\na\t"1\n2"\n', "fewer cells .* quotes are plain text"),
        ('key\tvalue\na\t"1\t2"\n', "more cells .* quotes are plain text"),
        ('key,value\na,"1\n', "must end with one, and have those inside doubled$"),
        ('key,value\na,"C:\\"\n', "must end with one.* --no-escapes"),
    ],
)
def test_the_advice_about_quotes_fits_a_table_with_escapes(content: str, advice: str) -> None:
    with pytest.raises(BadEntry, match=advice):
        read_table(content, True)


@given(st.lists(st.text('\\nN,"\t\r\n \0é')), st.booleans())
def test_escapes_are_read_as_they_were_written(values: list[str], is_outfile: bool) -> None:
    """As by psql's \\copy, or by MySQL's INTO OUTFILE with commas and quotes."""
    copied = str.maketrans({"\\": "\\\\", "\t": "\\t", "\r": "\\r", "\n": "\\n"})
    written = str.maketrans({"\\": "\\\\", '"': '\\"', "\n": "\\\n", "\0": "\\0"})
    rows = [f'"k","{each.translate(written)}"\n' if is_outfile else f"k\t{each.translate(copied)}\n" for each in values]
    header = '"key","value"\n' if is_outfile else "key\tvalue\n"
    assert read_table(header + "".join(rows), True) == ([("k", value, None) for value in values], "")


@given(st.text('\\nN,"\t\r\n k'), st.sampled_from(",\t"))
def test_any_text_with_escapes_is_read_or_refused(rows: str, delimiter: str) -> None:
    with suppress(BadEntry):
        assert all(type(value) is str for _, value, _ in read_table(f"key{delimiter}value\n{rows}", True)[0])
