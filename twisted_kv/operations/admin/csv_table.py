"""Parses the CSV and TSV files for ``load``, with either RFC 4180 quoting or the backslash escapes of databases.

The parser never guesses the format from the values. Unless escapes are enabled, text that looks like an escape is
stored unchanged, and the user gets a note.

The header is the first line that has a ``key`` column and a value column. It determines the delimiter, and whether the
cells are padded with spaces. Spreadsheets may put a title or a ``sep=;`` line above it. If several files were
concatenated, each header applies to the rows below it.
"""

import csv
import re
from collections.abc import Callable, Iterator
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from twisted_kv.common.constants import MIB
from twisted_kv.storage.text_files import first_invalid_byte, not_utf8_message

DELIMITERS: Final = ",;\t|"
COLUMNS: Final = ("key", "value", "value_base64", "ttl")
LINES_ABOVE_HEADER_MAX: Final = 20
FIELD_CHARACTERS_MAX: Final = 32 * MIB
"""The largest value fits, also in base64."""
PRINTED_TABLE: Final = (
    "this is a table as it is printed for people, whose values may be cut or escaped: export it as CSV"
)

_GROUPED_NUMBER: Final = re.compile(r"\+?[1-9][0-9]{0,2}\.[0-9]{3}")
"""In many countries this point separates thousands."""
_RULE: Final = re.compile(r"[\s|+:]*+(?:[-=]++[\s|+:]*+)++|(?:[-=]{2,}+[\s,;]*+){2,}")
"""The line below the header of a table in Markdown, or from a client of a database."""
_NO_KEYS: Final = frozenset(("", *COLUMNS))
"""A line whose first cell is one of these may be empty, or a header."""
_SPACES_KEPT: Final = "stored with the spaces around its cells; to remove them, put spaces into the header too"
_FOOTER: Final = re.compile(r"\([0-9]+ [^\W\d]+( [^\W\d]+)?\)|[0-9]+ rows? (selected|in set|fetched)\b.*")
"""The number of rows, as psql, sqlcmd, SQL*Plus and mysql print it."""
_DECIMAL_COMMA: Final = re.compile(r"[0-9]+,(?![0-9]{3}$)[0-9]+")
_ESCAPES: Final = dict(zip("ntr0bfvZ", "\n\t\r\0\b\f\v\x1a", strict=True)) | {
    each: each for each in f'\\"\n{DELIMITERS}'
}
_ESCAPE: Final = re.compile(r"\\(.|\Z)", re.DOTALL)
_NULL: Final = "\\N"
_ESCAPES_ADVICE: Final = "if the table is from mysql, psql's \\copy or jq's @tsv, load it with --escapes"
_ESCAPES_KEPT: Final = f"its backslashes were stored as they are; {_ESCAPES_ADVICE}, else with --no-escapes"
_QUOTES_REMOVED: Final = f"the quotes around a cell were removed; {_ESCAPES_ADVICE}, else with --no-escapes"
_QUOTE_ADVICE: Final = "a value that begins with a quote must end with one, and have those inside doubled"

Row = tuple[str, str] | dict[str, Any]
"""A key with its value, or the fields that a line of ``dump`` would have."""


class Header(NamedTuple):
    """The header of a table.

    Attributes:
        spelled: the column names with their original capitalization.
        is_padded: whether the names have spaces around them. If so, spaces around values are removed too.
    """

    names: list[str]
    spelled: list[str]
    delimiter: str
    is_padded: bool
    is_quoted: bool

    @property
    def may_lack_quoting(self) -> bool:
        """Whether the table may come from a program that uses backslash escapes and treats quotes as ordinary text."""
        return self.delimiter in "\t|" and not self.is_quoted

    @property
    def others(self) -> list[str]:
        """The columns that cannot be stored."""
        return [name for name in self.names if name and (name not in COLUMNS or self.names.count(name) > 1)]

    def plain_rows(self) -> re.Pattern[str] | None:
        """Return a pattern that matches simple rows of a key and a value, for a fast path in the parser.

        Return None unless the header consists of exactly the columns ``key`` and ``value``, without padding.
        """
        never = r'"\\\r\n\0\ufeff\ud800-\udfff'
        quote = "(?!)" if self.may_lack_quoting else '"'
        cell = rf'(?:{quote}([^{never}]++)"|((?!\s)[^{self.delimiter}{never}]++(?<!\s)))'
        is_plain = self.names == ["key", "value"] and not self.is_padded
        return re.compile(rf"{cell}[{self.delimiter}]{cell}?\r?\n?") if is_plain else None


class CsvTable:
    """Reads the rows of a CSV or TSV file.

    Args:
        lines: the lines, each with its line ending.
        number: the first line's number.
        note: called with the number of an ambiguous line, and a message that says how it was interpreted.
        has_escapes: whether a backslash starts an escape. None means that it does not, but that ``note`` is called for
            text that looks like an escape.

    Attributes:
        number: the number of the line on which the last row started, or on which an error occurred.
    """

    def __init__(
        self, lines: Iterator[str], number: int, note: Callable[[int, str], None], has_escapes: bool | None = None
    ) -> None:
        csv.field_size_limit(FIELD_CHARACTERS_MAX)
        self._lines = lines
        self._note = note
        self._has_escapes = has_escapes
        self._above: set[str] = set()
        self.number = self._next_number = number

    def find_header(self) -> Header | None:
        """Read lines up to and including the header, and return it, or None if there is no header.

        Raises:
            ValueError: the header has a column that cannot be stored, or the table was formatted for display.
        """
        skipped: list[int] = []
        for line in islice(self._lines, LINES_ABOVE_HEADER_MAX + 1):
            self._begin_row()
            if (header := _parse_header(line)) is not None:
                if header.others:
                    raise ValueError(
                        f'the header may have {", ".join(COLUMNS)}, each once: remove "{header.others[0]}"'
                    )
                for number in skipped:
                    self._note(number, "skipped, since it is above the header")
                return header
            words = re.split(r"[\s\u2500-\u257f]+", line.lower())
            if {"key", "value"} <= {*words} <= {"", *COLUMNS}:
                raise ValueError(PRINTED_TABLE)
            self._above.add(line.strip())
            if line.strip(DELIMITERS + " \r\n") and not line.startswith("sep="):
                skipped.append(self.number)
        return None

    def rows(self, header: Header) -> Iterator[Row]:
        """Yield each row below the header that is not empty.

        Raises:
            ValueError: a row is invalid; the message says why.
        """
        is_first, plain = True, None
        for line in self._lines:
            self._begin_row()
            if plain is not None and (found := plain.fullmatch(line)):  # fast path for the code below
                key = found[1] or found[2]
                if key.strip().lower() not in _NO_KEYS:
                    yield key, found[3] or found[4] or ""
                    continue
            text = line.removeprefix("\ufeff").strip()
            if is_first and _RULE.fullmatch(text):
                raise ValueError(PRINTED_TABLE)
            if (later := self._later_header(header, line)) is not None:
                header, is_first, plain = later, True, None
            elif text and text in self._above:
                self._note(self.number, "skipped, since it repeats a line above the header")
            elif text and line[0] == "\ufeff":
                raise ValueError("another file begins here, but not with a header such as key,value: load it alone")
            elif header.delimiter not in line and _FOOTER.fullmatch(text):
                self._note(self.number, "skipped, since it is the number of rows")
            elif text and any(map(str.strip, cells := self._cells_of(header, line))):
                if is_first and not any(header.delimiter in each for each in self._above):
                    plain = header.plain_rows()
                is_first = False
                yield _fields_of(header, cells)

    def _begin_row(self) -> None:
        self.number = self._next_number
        self._next_number += 1

    def _later_header(self, header: Header, line: str) -> Header | None:
        """Return the header of a concatenated file if the line is one, or else None."""
        later = _parse_header(line.removeprefix("\ufeff"))
        if later is None or later.others:
            return None
        if line[0] == "\ufeff" or later.delimiter != header.delimiter or len(later.names) > len(header.names):
            return later
        # The line is also a valid row. Treat it as a header if all its names use the same capitalization.
        names = " ".join(later.spelled).replace("_", "")
        if sorted(later.spelled) == sorted(header.spelled) or names in (names.lower(), names.upper(), names.title()):
            self._note(self.number, "read as the header of the rows below it; if it is a row, write the file as JSON")
            return later
        self._note(self.number, "read as a row; if it is a header, load the rows below it as a file of their own")
        return None

    def _cells_of(self, header: Header, line: str) -> list[str]:
        """Return the cells of the row that begins with a line."""
        lines = [line]

        def following() -> Iterator[str]:
            for further in self._lines:
                lines.append(further)
                self._next_number += 1
                yield further

        delimiter, is_padded = header.delimiter, header.is_padded
        if self._has_escapes:
            return self._escaped_cells(header, line, following())
        rows = csv.reader(
            chain([line], following()), delimiter=delimiter, skipinitialspace=is_padded, strict=not is_padded
        )
        try:
            cells = next(rows)
        except csv.Error as error:
            advice = f"; {_ESCAPES_ADVICE}" if header.may_lack_quoting or '\\"' in line else ""
            raise ValueError(f"not CSV ({error}): {_QUOTE_ADVICE}{advice}") from None
        text = "".join(lines)
        if (byte := first_invalid_byte(text)) is not None:
            raise ValueError(not_utf8_message(byte))
        if self._has_escapes is None and (doubt := _doubt_about(header, text, cells)):
            self._note(self.number, doubt)
        if is_padded:
            return _padded_cells(text, delimiter)
        if any(cell.strip() not in ("", cell) and '"' + cell.replace('"', '""') not in text for cell in cells):
            self._note(self.number, _SPACES_KEPT)
        return cells

    def _escaped_cells(self, header: Header, text: str, following: Iterator[str]) -> list[str]:
        """Return the cells of a row that uses backslash escapes.

        A null becomes an empty cell. A null key or value raises ValueError, unless the table has a ``value_base64``
        column.
        """
        end = re.escape(header.delimiter)
        quote = "(?!)" if header.may_lack_quoting else '"'
        cell = re.compile(
            rf'(?:{quote}((?:[^"\\]|\\.)*+)"|((?:[^{end}\\\r\n]|\\.|\r(?!\n))*+))({end}|\r?\n?\Z)', re.DOTALL
        )
        lines = [text]
        while re.search(r"(?<!\\)(?:\\\\)*+\\\n", lines[-1]) and (further := next(following, "")):
            lines.append(further)
        text = "".join(lines)
        if (byte := first_invalid_byte(text)) is not None:
            raise ValueError(not_utf8_message(byte))
        cells: list[str] = []
        position = 0
        while found := cell.match(text, position):
            name = header.names[len(cells)] if len(cells) < len(header.names) else ""
            if found[2] == _NULL and name in ("key", "value") and "value_base64" not in header.names:
                raise ValueError(f'"{name}" is null ({_NULL}): leave the row out, or export an empty text')
            if found[2] == "NULL" and name == "value":
                self._note(self.number, "NULL was stored as text; mysql also prints a missing value so")
            cells.append("" if found[2] == _NULL else _ESCAPE.sub(_unescape, found[1] or found[2] or ""))
            if found[3] != header.delimiter:
                return cells
            position = found.end()
        raise ValueError("the row ends within an escape: if its backslashes are plain text, load it with --no-escapes")


def _unescape(found: re.Match[str]) -> str:
    if found[1] not in _ESCAPES:
        raise ValueError(f"{found[0]!r} is no escape: if the backslashes are plain text, load it with --no-escapes")
    return _ESCAPES[found[1]]


def _doubt_about(header: Header, text: str, cells: list[str]) -> str:
    """Return a note if a row that was read according to RFC 4180 probably contains backslash escapes."""
    escapes = {*_ESCAPE.findall(text)}
    if _NULL in cells or (header.may_lack_quoting and escapes and escapes <= _ESCAPES.keys()):
        return _ESCAPES_KEPT
    if "\\" in escapes and escapes <= _ESCAPES.keys() and not any('"' in cell for cell in cells):
        return _ESCAPES_KEPT
    needless = [cell for cell in cells if not re.search(f'["\r\n{header.delimiter}]', cell)]
    return _QUOTES_REMOVED if header.may_lack_quoting and any(f'"{cell}"' in text for cell in needless if cell) else ""


def _padded_cells(text: str, delimiter: str) -> list[str]:
    """Return the cells of a row, without the spaces that are outside quotes."""
    end = re.escape(delimiter)
    spaces = rf"[^\S{end}]*+"
    cell = re.compile(rf'{spaces}(?:"((?:[^"]++|"")*+)"{spaces}|(?!")([^{end}]*+))({end}|\Z)')
    cells: list[str] = []
    position = 0
    while found := cell.match(text, position):
        cells.append(found[2].strip() if found[1] is None else found[1].replace('""', '"'))
        if not found[3]:
            return cells
        position = found.end()
    raise ValueError(f"not CSV: {_QUOTE_ADVICE}")


def _fields_of(header: Header, cells: list[str]) -> dict[str, Any]:
    names, delimiter = header.names, header.delimiter
    if any(cell.strip() for cell in cells[len(names) :]):
        advice = f"; {_ESCAPES_ADVICE}" if any(cell.endswith("\\") for cell in cells) else ""
        raise ValueError(
            f"the row has more cells than the header: write values with {delimiter!r} in quotes, and no row names"
            + advice
        )
    if len(cells) == 1:
        raise ValueError(
            f'no "value", since the line has no {delimiter!r}: remove it if it is a footer or a comment, or put a '
            "value of several lines in quotes"
        )
    fields: dict[str, Any] = {}
    for place, (name, cell) in enumerate(zip(names, cells, strict=False)):
        if name:
            fields[name] = cell
        elif cell.strip() and not (place == 0 and cell.isdecimal()):  # pandas and R number the rows
            advice = f", or write values with {delimiter!r} in quotes" if place else ""
            raise ValueError(f"column {place + 1} has no name in the header: remove that column{advice}")
    if {"value", "value_base64"} <= fields.keys() and not (fields["value"] and fields["value_base64"]):
        del fields["value" if fields["value_base64"] else "value_base64"]
    ttl = fields.pop("ttl", "").strip()
    if ttl in (_NULL, "NULL"):
        ttl = ""
    elif _DECIMAL_COMMA.fullmatch(ttl):
        ttl = ttl.replace(",", ".")
    elif re.fullmatch(r"[0-9]+([,.'\s_]+[0-9]+)+", ttl) and not re.fullmatch(r"[0-9_]+(\.[0-9]+)?", ttl):
        raise ValueError(f'"ttl" is {ttl[:40]}: write it without separators of thousands, and with a decimal point')
    # Where commas separate the cells, a point is a decimal one, unless a spreadsheet has added it with zeros.
    if _GROUPED_NUMBER.fullmatch(ttl) and (delimiter != "," or ttl.endswith("0")):
        raise ValueError(f'"ttl" is {ttl}, which can mean two numbers: write {ttl.replace(".", "")} or {ttl}0')
    try:
        return fields | ({"ttl": float(ttl)} if ttl else {})
    except ValueError:
        return fields | {"ttl": ttl}


def _parse_header(line: str) -> Header | None:
    """Return the header, if the line has a column ``key`` and a column for the value."""
    for delimiter in DELIMITERS if "value" in line.lower() else "":
        cells = line.rstrip("\r\n").split(delimiter)
        spelled = [cell.strip().strip('"').strip() for cell in cells]
        names = [name.lower() for name in spelled]
        if "key" in names and {"value", "value_base64"} & {*names}:
            return Header(names, spelled, delimiter, any(cell != cell.strip() for cell in cells), '"' in line)
    return None
