"""Parses the times that select a state or an interval of an archive, and formats them for messages.

A time without a zone is local, as in ISO 8601. Messages give times in UTC, as the logs and the backups' names do.
"""

import re
from datetime import UTC, datetime, timedelta
from math import inf
from typing import Final, NamedTuple

LATEST: Final = "latest"
_EXAMPLES: Final = "write it like '2027-01-02 09:14:07', 2027-01-02T08:14:07Z, 09:14, '10m ago' or latest"
_UNITS: Final = {
    name: seconds
    for seconds, names in {
        1: "s sec secs second seconds",
        60: "m min mins minute minutes",
        3600: "h hr hrs hour hours",
        86400: "d day days",
        604800: "w week weeks",
    }.items()
    for name in names.split()
}
_AMOUNT: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?) ?([a-z]+) ?")
_RELATIVE: Final = re.compile(rf"((?:{_AMOUNT.pattern})+) ago")
# fromisoformat takes any character as the separator, so it would read the offset in 2027-01-02+01:00 as a time.
_ABSOLUTE: Final = re.compile(
    r"(?P<date>[0-9]{4}-[0-9]{2}-[0-9]{2}|[0-9]{8})?"
    r"(?:(?(date)[t ])(?P<time>[0-9]{1,2}:[0-9]{2}(?::[0-9]{2}(?:[.,][0-9]+)?)?|(?<=t)[0-9]{4}(?:[0-9]{2})?)"
    r" ?(?P<zone>z|utc|gmt|[+-][0-9]{2}(?::?[0-5][0-9])?)?)?"
)


class ParsedTime(NamedTuple):
    """A Unix time, or ``inf`` for the latest that an archive has, and how it was understood."""

    time: float
    text: str


def parse_time(text: str, now: float) -> ParsedTime:
    """Return the time that a user has typed. A time of day without a date is today's.

    Raises:
        ValueError: it is not a time, or is ambiguous. The message says what to write instead.

    >>> parse_time("1h 30m ago", 86400)
    ParsedTime(time=81000.0, text='1970-01-01T22:30:00Z')
    >>> parse_time("2027-01-02 09:14:07.5 +0100", 0).text
    '2027-01-02T08:14:07.500Z'
    """
    words = " ".join(text.lower().split())
    if words == LATEST:
        return ParsedTime(inf, "the end of the archive")
    try:
        moment = _parse(words, now)
        time = round(moment.timestamp(), 3)
        shown = exact_text(time)
        folds = [] if moment.tzinfo else [moment.replace(fold=fold).astimezone() for fold in (0, 1)]
    except ValueError, OverflowError, OSError:
        raise ValueError(f"{text!r} is not a time: {_EXAMPLES}") from None
    if not folds:
        return ParsedTime(time, shown)
    if folds[0].replace(tzinfo=None) != moment:
        raise ValueError(f"{text!r} does not exist in the local time zone, whose clocks skip it: add Z or an offset")
    if folds[0] != folds[1]:
        raise ValueError(f"{text!r} occurs twice in the local time zone: add {folds[0]:%:z} or {folds[1]:%:z}")
    return ParsedTime(time, f"{shown} ({folds[0]:%Y-%m-%d %H:%M:%S %Z}, local time)" if folds[0].utcoffset() else shown)


def _parse(words: str, now: float) -> datetime:
    if words == "now":
        return datetime.fromtimestamp(now, UTC)
    if relative := _RELATIVE.fullmatch(words):
        amounts = _AMOUNT.findall(relative[1])
        if all(unit in _UNITS for _, unit in amounts):
            age = sum([float(number) * _UNITS[unit] for number, unit in amounts])
            return datetime.fromtimestamp(now, UTC) - timedelta(seconds=age)
    if not words or not (found := _ABSOLUTE.fullmatch(words)):
        raise ValueError(words)
    time, zone = found["time"] or "00:00", found["zone"] or ""
    clock = f"{'0' * (time[1] == ':')}{time}{'Z' if zone.isalpha() else zone}"
    today = datetime.fromtimestamp(now, datetime.fromisoformat(f"2000-01-01T{clock}").tzinfo).date()
    return datetime.fromisoformat(f"{found['date'] or today}T{clock}")


def exact_text(time: float, precision: str = "") -> str:
    """Return a time in UTC, with milliseconds if it has any, unless a ``timespec`` of ``isoformat`` is given.

    >>> exact_text(60), exact_text(0.25), exact_text(inf)
    ('1970-01-01T00:01:00Z', '1970-01-01T00:00:00.250Z', 'latest')
    """
    if time == inf:
        return LATEST
    moment = datetime.fromtimestamp(round(time, 3), UTC)
    precision = precision or ("milliseconds" if moment.microsecond else "seconds")
    return moment.isoformat(timespec=precision).replace("+00:00", "Z")
