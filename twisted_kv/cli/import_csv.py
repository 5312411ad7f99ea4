"""Reads the rows of a CSV or TSV file for ``load``, with the quoting of RFC 4180.

Nothing is guessed from the values. The header decides the delimiter: it is the first line that has a column ``key``
and a column for the value. Spreadsheets may put a title or a line ``sep=;`` above it.
"""

from __future__ import annotations

import csv
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from twisted_kv.constants import MIB

DELIMITERS: Final = ",;\t|"
COLUMNS: Final = ("key", "value", "value_base64", "ttl")
LINES_ABOVE_HEADER_MAX: Final = 20
FIELD_CHARACTERS_MAX: Final = 32 * MIB
"""The largest value fits, also in base64."""


class CsvTable:
    """The rows below a header.

    Args:
        header: the line of the header.
        lines: the following lines, each with its line end.

    Attributes:
        lines_read: how many of these lines the rows so far had.
    """

    def __init__(self, header: str, delimiter: str, lines: Iterator[str]) -> None:
        csv.field_size_limit(FIELD_CHARACTERS_MAX)
        self._names = _names_in(header, delimiter)
        self._delimiter = delimiter
        # A person who types a space after each delimiter does not mean it as a part of the values.
        has_spaces = f"{delimiter} " in header
        self._rows = csv.reader(lines, delimiter=delimiter, skipinitialspace=has_spaces, strict=True)
        self.lines_read = 0

    @classmethod
    def find(cls, lines: Iterator[str]) -> CsvTable | None:
        """Read the lines up to the header; return None if there is none.

        Raises:
            ValueError: the header has a column that cannot be stored.
        """
        for line in islice(lines, LINES_ABOVE_HEADER_MAX + 1):
            for delimiter in DELIMITERS:
                names = [name for name in _names_in(line, delimiter) if name]
                if "key" in names and {"value", "value_base64"} & {*names}:
                    others = [name for name in names if name not in COLUMNS or names.count(name) > 1]
                    if others:
                        raise ValueError(f'the header may have {", ".join(COLUMNS)}, each once: remove "{others[0]}"')
                    return cls(line, delimiter, lines)
        return None

    def __iter__(self) -> Iterator[dict[str, Any]]:
        """Yield the fields of each row that is not empty, as a line of ``dump`` has them.

        Raises:
            ValueError: the row after ``lines_read`` is invalid; the message says why.
        """
        try:
            for cells in self._rows:
                # Files that were joined have a header each.
                if any(cell.strip() for cell in cells) and [cell.strip().lower() for cell in cells] != self._names:
                    yield self._fields_of(cells)
                self.lines_read = self._rows.line_num
        except csv.Error as error:
            raise ValueError(
                f"not CSV ({error}): a value that begins with a quote must end with one, and have those inside doubled"
            ) from None

    def _fields_of(self, cells: list[str]) -> dict[str, Any]:
        if any(cell.strip() for place, cell in enumerate(cells) if not any(self._names[place : place + 1])):
            raise ValueError(f"the row has more cells than the header: write values with {self._delimiter!r} in quotes")
        fields: dict[str, Any] = {name: cell for name, cell in zip(self._names, cells, strict=False) if name}
        if {"value", "value_base64"} <= fields.keys() and not (fields["value"] and fields["value_base64"]):
            del fields["value" if fields["value_base64"] else "value_base64"]
        ttl = fields.pop("ttl", "").strip()
        try:
            return fields | ({"ttl": float(ttl)} if ttl else {})
        except ValueError:
            return fields | {"ttl": ttl}


def _names_in(line: str, delimiter: str) -> list[str]:
    return [cell.strip().strip('"').strip().lower() for cell in line.split(delimiter)]
