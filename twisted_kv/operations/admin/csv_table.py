"""Parses the CSV and TSV files for ``load``, with either RFC 4180 quoting or the backslash escapes of databases.

The parser never guesses the format from the values. Unless escapes are enabled, text that looks like an escape is
stored unchanged, and the user gets a note.

The header is the first line that has a ``key`` column and a value column. It determines the delimiter, and whether the
cells are padded with spaces. Spreadsheets may put a title or a ``sep=;`` line above it. If several files were
concatenated, each header applies to the rows below it.
"""

import csv
import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from twisted_kv.common.constants import MIB
from twisted_kv.storage.text_files import first_invalid_byte, not_utf8_message

DELIMITERS: Final = ",;\t|"
COLUMNS: Final = ("key", "value", "value_base64", "ttl")
_PAIR: Final = ["key", "value"]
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
_KEY_COLUMN: Final = re.compile(rf'[Kk][Ee][Yy][\s"]*+(?:$|[{DELIMITERS}])')
"""Only a line in which a cell ends like this can be a header."""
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
_NO_ESCAPES_ADVICE: Final = "if the backslashes are plain text, load it with --no-escapes"
_ESCAPES_KEPT: Final = f"its backslashes were stored as they are; {_ESCAPES_ADVICE}, else with --no-escapes"
_QUOTES_REMOVED: Final = f"the quotes around a cell were removed; {_ESCAPES_ADVICE}, else with --no-escapes"
_NO_QUOTING: Final = (
    "with --escapes, quotes are plain text, so escape the delimiters and line breaks in values, or use --no-escapes"
)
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

    def dialect(self, has_escapes: bool | None) -> Any:
        """Return the options of the ``csv`` module for the rows below this header."""
        quoting: Any = csv.QUOTE_NONE if has_escapes and self.may_lack_quoting else csv.QUOTE_MINIMAL
        escape = "\\" if has_escapes else None
        return csv.reader((), delimiter=self.delimiter, quoting=quoting, escapechar=escape, strict=True).dialect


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
        is_first, dialect = True, header.dialect(self._has_escapes)
        for line in self._lines:
            self._begin_row()
            text = line.removeprefix("\ufeff").strip()
            if is_first and _RULE.fullmatch(text):
                raise ValueError(PRINTED_TABLE)
            if _KEY_COLUMN.search(line) and (later := self._later_header(header, line)) is not None:
                header, is_first, dialect = later, True, later.dialect(self._has_escapes)
            elif text and text in self._above:
                self._note(self.number, "skipped, since it repeats a line above the header")
            elif text and line[0] == "\ufeff":
                raise ValueError("another file begins here, but not with a header such as key,value: load it alone")
            elif header.delimiter not in line and _FOOTER.fullmatch(text):
                self._note(self.number, "skipped, since it is the number of rows")
            elif text and "".join(cells := self._cells_of(header, dialect, line)).strip():
                is_first = False
                is_pair = len(cells) == 2 and header.names == _PAIR
                yield (cells[0], cells[1]) if is_pair else _fields_of(header, cells, dialect.quoting)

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

    def _cells_of(self, header: Header, dialect: Any, line: str) -> list[str]:
        """Return the cells of the row that begins with a line."""
        lines = [line]
        source: Iterable[str] = chain((line,), self._continuation(lines))
        try:
            if self._has_escapes:
                source = map(_keep_escapes, source)
            elif header.is_padded:  # the first reader only finds the end of the row
                next(csv.reader(source, dialect, skipinitialspace=True, strict=False))
                source = [_without_padding("".join(lines), header.delimiter)]
            cells = next(csv.reader(source, dialect))
        except csv.Error as error:
            if self._has_escapes:
                advice = f"; {_NO_ESCAPES_ADVICE}" if any("\\" in each for each in lines) else ""
            else:
                advice = f"; {_ESCAPES_ADVICE}" if header.may_lack_quoting or '\\"' in line else ""
            raise ValueError(f"not CSV ({error}): {_QUOTE_ADVICE}{advice}") from None
        text = "".join(lines)
        if not text.isascii() and (byte := first_invalid_byte(text)) is not None:
            raise ValueError(not_utf8_message(byte))
        if self._has_escapes:
            return self._unescaped(header, cells)
        may_have_escapes = "\\" in text or ('"' in text and header.may_lack_quoting)
        if self._has_escapes is None and may_have_escapes and (doubt := _doubt_about(header, text, cells)):
            self._note(self.number, doubt)
        for cell in () if header.is_padded else cells:
            if cell.strip() not in ("", cell) and '"' + cell.replace('"', '""') not in text:
                self._note(self.number, _SPACES_KEPT)
                break
        return cells

    def _continuation(self, lines: list[str]) -> Iterator[str]:
        """Yield the next lines, as long as a row needs them, and add them to ``lines``."""
        for line in self._lines:
            lines.append(line)
            self._next_number += 1
            yield line

    def _unescaped(self, header: Header, cells: list[str]) -> list[str]:
        """Decode the backslash escapes in the cells of a row.

        A null becomes an empty cell. A null key or value raises ValueError, unless the table has a ``value_base64``
        column.
        """
        for name, cell in zip(header.names, cells, strict=False):
            if cell == _NULL and name in _PAIR and "value_base64" not in header.names:
                raise ValueError(f'"{name}" is null ({_NULL}): leave the row out, or export an empty text')
            if cell == "NULL" and name == "value":
                self._note(self.number, "NULL was stored as text; mysql also prints a missing value so")
        return ["" if cell == _NULL else _ESCAPE.sub(_unescape, cell) for cell in cells]


def _keep_escapes(line: str) -> str:
    """Escape each escape again, because the ``csv`` module would read an escaped n as the letter."""
    escaped = _ESCAPE.sub(r"\\\\\\\1", line)
    return escaped if line.endswith(("\r", "\n")) else f"{escaped}\n"


def _unescape(found: re.Match[str]) -> str:
    if found[1] not in _ESCAPES:
        raise ValueError(f"{found[0]!r} is no escape: {_NO_ESCAPES_ADVICE}")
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


def _without_padding(row: str, delimiter: str) -> str:
    """Remove the spaces around the cells of a row, but not those inside quotes."""
    end = re.escape(delimiter)
    space = rf"[^\S{end}]"
    before_cell, after_cell = rf"(?<![^{end}]){space}*+", rf"(?<!{space}){space}++(?![^{end}])"
    return re.sub(rf'{before_cell}("(?:[^"]++|"")*+")?|{after_cell}', r"\1", row)


def _fields_of(header: Header, cells: list[str], quoting: int) -> dict[str, Any]:
    names, delimiter = header.names, header.delimiter
    has_extra_cells = any(cell.strip() for cell in cells[len(names) :])
    if quoting == csv.QUOTE_NONE and (has_extra_cells or len(cells) == 1):
        raise ValueError(f"the row has {'more' if has_extra_cells else 'fewer'} cells than the header: {_NO_QUOTING}")
    if has_extra_cells:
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
