"""The audit log: one record for each change that an administrator requested, chained by hashes.

A record is one line of JSON and contains the SHA-256 of the previous line. So ``find_broken_record`` finds a record
that was changed, removed or moved, if later ones are still there. Only the newest records are kept; the
oldest of them refers to a deleted one. Records contain no secrets.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from twisted_kv.state_machine.controller_commands import (
    Abandon,
    Change,
    EditUser,
    Exchange,
    Join,
    Leave,
    Move,
    Readdress,
    RecordRestore,
    RemoveUser,
    ReserveRevisions,
    RotateSecret,
    SetUser,
)
from twisted_kv.state_machine.quotas import RemoveQuota, SetQuota
from twisted_kv.state_machine.quoting import quote

CHANGE_CHARACTERS_MAX: Final = 2000
NO_PREVIOUS: Final = ""


class Record(msgspec.Struct, frozen=True):
    """An audit log record of one change that an administrator requested.

    Attributes:
        number: the record's sequence number, from 1.
        at: the Unix time of the request, according to the server that received it.
        caller: the user who made the request. It is empty if the server does not require authentication.
        change: a description of the request.
        outcome: "done", or the reason why the request was rejected.
        configuration: the number of the latest configuration after the request.
        previous: the SHA-256 hash of the previous record, in hexadecimal. It is empty in the first record.
    """

    number: int
    at: float
    caller: str
    change: str
    outcome: str
    configuration: int
    previous: str


def encode_record(record: Record) -> str:
    """Return a record in its stored form, one line of JSON."""
    return msgspec.json.encode(record).decode()


def parse_record(text: str) -> Record:
    """Parse a stored record.

    Raises:
        ValueError: this is not an audit record.
    """
    try:
        return msgspec.json.decode(text, type=Record)
    except msgspec.DecodeError as error:
        raise ValueError(f"not an audit record: {error}") from None


def record_hash(text: str) -> str:
    """Return the hash of a stored record, which the next record stores in its ``previous`` field."""
    return hashlib.sha256(text.encode()).hexdigest()


def find_broken_record(texts: Sequence[str]) -> int | None:
    """Return the number of the first record that does not follow from the previous one, or None if the chain is intact.

    Args:
        texts: stored records in ascending order, from any number on.
    """
    previous: str | None = None
    for index, text in enumerate(texts):
        try:
            record = parse_record(text)
        except ValueError:
            return _number_after(texts[:index])
        if previous is not None:
            expected = parse_record(previous).number + 1
            if record.number != expected or record.previous != record_hash(previous):
                return expected
        previous = text
    return None


def describe_change(change: Change, quoted: Callable[[str], str] = quote) -> str:
    """Describe a change in one line, without secrets.

    The text is replicated state: controllers of different versions must write the same text.

    >>> describe_change(Move(3, 100))
    'move shard 3 to group 100'
    """
    return _describe_change(change, quoted)[:CHANGE_CHARACTERS_MAX]


def _describe_change(change: Change, quoted: Callable[[str], str]) -> str:
    match change:
        case Join(groups=groups):
            return "join " + _join(f"{gid}={','.join(endpoints)}" for gid, endpoints in groups)
        case Leave(gids=gids):
            return "leave " + _join(map(str, gids))
        case Abandon(gid=gid):
            return f"abandon group {gid}"
        case Move(shard=shard, gid=gid):
            return f"move shard {shard} to group {gid}"
        case Exchange(first=first, second=second):
            return f"exchange shards {first} and {second}"
        case Readdress(gid=gid, endpoints=endpoints):
            return f"readdress {gid}={','.join(endpoints)}"
        case RecordRestore(origin=origin):
            return f"restore a backup of cluster {origin}"
        case ReserveRevisions(revision=revision):
            return f"continue revisions from {revision} for a restore"
        case SetUser(user=user, keep_secret=keep):
            rights = (
                "admin"
                if user.admin
                else f"reads {_join_all(user.reads, quoted)}, writes {_join_all(user.writes, quoted)}"
            )
            secret = "the secret stays" if keep else "a new secret" if user.verifier else "no secret"
            return f"set user {user.name}: {rights}, {secret}"
        case EditUser(name=name, rate=rate):
            lists = {
                "add reads": change.add_reads,
                "add writes": change.add_writes,
                "remove reads": change.remove_reads,
                "remove writes": change.remove_writes,
            }
            parts = [] if rate is None else [f"rate limit {rate}" if rate else "no rate limit"]
            parts += [f"{what} {_join_all(prefixes, quoted)}" for what, prefixes in lists.items() if prefixes]
            return f"edit user {quoted(name)}: {'; '.join(parts) or 'no change'}"
        case RotateSecret(name=name, grace_seconds=seconds):
            return f"rotate the password of user {quoted(name)}, with a grace period of {seconds} s"
        case RemoveUser(name=name):
            return f"remove user {quoted(name)}"
        case SetQuota(quota=quota):
            limit = f"{quota.memory} bytes{', evicting' if quota.evict else ''}"
            return f"set quota {quoted(quota.name)}: {limit}, for {_join_all(quota.prefixes, quoted)}"
        case RemoveQuota(name=name):
            return f"remove quota {quoted(name)}"


def _number_after(texts: Sequence[str]) -> int:
    return parse_record(texts[-1]).number + 1 if texts else 0


def _join(words: Iterable[str]) -> str:
    return " ".join(words) or "nobody"


def _join_all(prefixes: Sequence[str], quoted: Callable[[str], str]) -> str:
    return ", ".join(map(quoted, prefixes)) or "nothing"
