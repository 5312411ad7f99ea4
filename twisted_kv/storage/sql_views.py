"""SQL views for people who open the files with an SQLite tool. No program reads them.

They show text, sizes and JSON. For MessagePack values, they show only the kind and size, but ``twisted-kv inspect``
decodes them. The layout of an entry is defined by codec, consensus/types and state_machine/commands.

The first view is in the log file. ``shard`` and ``num`` identify a shard copy (state_machine/rows).

- ``log``: ``idx``, ``term``, ``bytes``, the number of ``commands``, and the ``kind`` of the first one.
- ``rows``: ``shard``, ``num``, ``space``, ``name``, ``value``, its ``kind`` (text or bytes) and its size in ``bytes``.
- ``keys``: ``shard``, ``num``, ``key``, ``value``, ``kind``, ``bytes``, and for text the ``revision``. Bytes are shown
  in base64, and still begin with their record's header line (state_machine/keys/records).
- ``copies``: ``shard``, ``num``, ``phase``, the number of ``keys``, their ``bytes``, the configuration in which the
  copy is now ``named``, and the ``facts`` of its move.
- ``sessions``: ``shard``, ``num``, ``session``, the ``sequence`` of a large result, ``kind`` and ``bytes``.
- ``configurations``: ``number``, ``groups``, ``shards``, ``holders``, ``sources``, ``value_bytes_max``, ``cluster``.
- ``spaces``: each ``space``, and the number of its ``rows``.
"""

from collections.abc import Mapping
from typing import Final

_DIGITS: Final = "0123456789ABCDEF"

# The length in bytes of a MessagePack integer, array header and byte string header, given the first byte.
_NUMBER_BYTES: Final = "CASE {} WHEN 'CC' THEN 2 WHEN 'CD' THEN 3 WHEN 'CE' THEN 5 WHEN 'CF' THEN 9 ELSE 1 END"
_ARRAY_BYTES: Final = "CASE {} WHEN 'DC' THEN 3 WHEN 'DD' THEN 5 ELSE 1 END"
_BYTES_BYTES: Final = "CASE {} WHEN 'C4' THEN 2 WHEN 'C5' THEN 3 ELSE 5 END"

COMMAND_NAMES: Final = {
    "w": "write",
    "o": "open",
    "c": "configure",
    "i": "install",
    "f": "freeze",
    "d": "drop",
    "p": "dropped",
    "u": "adoptusers",
    "a": "adoptcontrollers",
    "x": "closesessions",
    "e": "evictsessions",
    "k": "advanceclock",
    "l": "raiselevel",
    "m": "setmembers",
    "h": "keephistory",
    "v": "raiserevisions",
    "t": "commitsteps",
    "n": "exchange",
    "j": "commitbatch",
    "R": "resolvebatch",
    "J": "advancejournals",
    "K": "closejournals",
    "F": "found",
    "z": "setfull",
    "q": "setquotausage",
    "y": "evictkeys",
    "b": "begin",
    "g": "fragment",
    "E": "enroll",
    "A": "administer",
    "C": "claim",
    "I": "arrive",
    "V": "end epoch",
    "H": "changehosts",
}


def _byte(at: str) -> str:
    return f"hex(substr(entry, {at}, 1))"


def _from_hex(text: str, digits: int) -> str:
    """Return an SQL expression for the value of some hexadecimal digits."""
    places = [f"(instr('{_DIGITS}', substr({text}, {place + 1}, 1)) - 1)" for place in range(digits)]
    return " + ".join(f"{place} * {16 ** (digits - 1 - number)}" for number, place in enumerate(places))


_NAMED: Final = " ".join(f"WHEN '{tag}' THEN '{name}'" for tag, name in COMMAND_NAMES.items())

_LOG: Final = f"""
    SELECT idx, term, length(entry) AS bytes,
        CASE WHEN readable THEN
            CASE {_byte("commands_at")}
                WHEN 'DC' THEN {_from_hex("hex(substr(entry, commands_at + 1, 2))", 4)}
                WHEN 'DD' THEN NULL
                ELSE instr('{_DIGITS}', substr({_byte("commands_at")}, 2, 1)) - 1 END
        END AS commands,
        CASE WHEN readable THEN
            CASE WHEN {_byte("commands_at")} = '90' THEN 'nothing'
                ELSE CASE CAST(substr(entry, first_at + {_BYTES_BYTES.format(_byte("first_at"))} + 7, 1) AS TEXT)
                    {_NAMED} END
            END
        END AS kind
    FROM (
        SELECT *, commands_at + {_ARRAY_BYTES.format(_byte("commands_at"))} AS first_at
        FROM (
            SELECT *, term_at + {_NUMBER_BYTES.format(_byte("term_at"))} AS commands_at
            FROM (
                SELECT idx, term, entry, hex(substr(entry, 1, 1)) = '01' AS readable,
                    7 + {_NUMBER_BYTES.format(_byte("7"))} AS term_at
                FROM entries
            )
        )
    )
"""

LOG_VIEWS: Final[Mapping[str, str]] = {"log": _LOG}

# The newest value of each row. Bytes are in base64, except large ones.
_ROWS: Final = """
    SELECT shard, num, space, name, value, kind, bytes FROM (
        SELECT *, max(generation) FROM (
            SELECT generation, shard, num, space, key AS name, value, kind,
                CASE kind WHEN 'text' THEN length(CAST(value AS BLOB))
                    ELSE length(value) / 4 * 3 - length(value) + length(rtrim(value, '=')) END AS bytes
            FROM runs, json_each(CASE WHEN kind IN ('text', 'bytes') THEN CAST(rows AS TEXT) END)
            WHERE runs.id <= (SELECT last_run FROM position)
            UNION ALL
            SELECT generation, shard, num, space, first,
                CASE kind WHEN 'large text' THEN CAST(rows AS TEXT) ELSE rows END, substr(kind, 7), length(rows)
            FROM runs WHERE kind IN ('large text', 'large bytes') AND id <= (SELECT last_run FROM position)
        )
        GROUP BY shard, num, space, name
    )
    WHERE value IS NOT NULL
"""

# A key's value is preceded by a line of numbers. Because that line has only digits and spaces, its end can be found in
# base64 by the characters that only a newline can produce.
_LINE_BYTES_MAX: Final = 63
_ENCODED_LINE: Final = " ".join(
    f"WHEN substr(value, {4 * group + 1}, 1) = 'C' THEN {3 * group + 1} "
    f"WHEN instr('opqr', substr(value, {4 * group + 3}, 1)) THEN {3 * group + 2} "
    f"WHEN substr(value, {4 * group + 4}, 1) = 'K' THEN {3 * group + 3}"
    for group in range(_LINE_BYTES_MAX // 3)
)
_STORED_KEYS: Final = f"""
    SELECT *, CASE WHEN kind = 'text' THEN instr(value, char(10))
        WHEN typeof(value) = 'blob' THEN instr(value, X'0A') {_ENCODED_LINE} END AS line
    FROM rows WHERE space = 'key'
"""
_KEYS: Final = f"""
    SELECT shard, num, name AS key,
        CASE WHEN kind = 'text' OR typeof(value) = 'blob' THEN substr(value, line + 1) ELSE value END AS value,
        kind, bytes - line AS bytes, CASE WHEN kind = 'text' THEN CAST(value AS INTEGER) END AS revision
    FROM ({_STORED_KEYS})
"""

# Even a shard copy without keys has a row in the "copy" space.
_COPIES: Final = f"""
    SELECT shard, num, max(CASE space WHEN 'copy' THEN json_extract(value, '$.state.phase') END) AS phase,
        sum(space <> 'copy') AS keys,
        sum(CASE WHEN space <> 'copy' THEN length(CAST(name AS BLOB)) + bytes - line ELSE 0 END) AS bytes,
        max(CASE space WHEN 'copy' THEN json_extract(value, '$.num') END) AS named,
        max(CASE space WHEN 'copy' THEN value END) AS facts
    FROM ({_STORED_KEYS} UNION ALL SELECT *, 0 FROM rows WHERE space = 'copy') GROUP BY shard, num
"""

_SESSIONS: Final = """
    SELECT shard, num, CAST(substr(name, 1, 16) AS INTEGER) AS session,
        CASE WHEN length(name) > 17 THEN CAST(substr(name, 18) AS INTEGER) END AS sequence,
        CASE WHEN length(name) > 17 THEN 'answer' ELSE 'session' END AS kind,
        bytes
    FROM rows WHERE space = 'session' AND name <> 'counter'
"""

_CONFIGURATIONS: Final = """
    SELECT json_extract(body, '$[0]') AS number,
        (SELECT json_group_object(json_extract(member.value, '$[0]'), json_extract(member.value, '$[2]'))
            FROM json_each(body, '$[2]') AS member) AS "groups",
        json_extract(body, '$[1]') AS shards,
        json_extract(body, '$[3]') AS holders,
        json_extract(body, '$[4]') AS sources,
        json_extract(body, '$[6]') AS value_bytes_max,
        cluster
    FROM (
        SELECT
            CASE json_type(value) WHEN 'object' THEN json_extract(value, '$.configuration') ELSE value END AS body,
            CASE json_type(value) WHEN 'object' THEN json_extract(value, '$.cluster')
                ELSE (SELECT value FROM rows WHERE space = 'cluster') END AS cluster
        FROM rows WHERE space = 'configuration'
    )
"""

_SPACES: Final = "SELECT space, count(*) AS rows FROM rows GROUP BY space"

DATA_VIEWS: Final[Mapping[str, str]] = {
    "rows": _ROWS,
    "keys": _KEYS,
    "copies": _COPIES,
    "sessions": _SESSIONS,
    "configurations": _CONFIGURATIONS,
    "spaces": _SPACES,
}


def statement(name: str, select: str) -> str:
    """Return the CREATE VIEW statement, as SQLite stores it in its schema."""
    return f'CREATE VIEW "{name}" AS {" ".join(select.split())}'
