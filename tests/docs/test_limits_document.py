"""The limits in docs/errors.md are equal to the constants of the package."""

from __future__ import annotations

import importlib
import math
import re
from pathlib import Path
from typing import Any

import pytest

import twisted_kv.constants as constants
from twisted_kv.transport.broker import Limits
from twisted_kv.transport.listener import ConnectionLimits

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = (DOCS / "errors.md").read_text()
UNITS = {
    "": 1,
    **dict.fromkeys(("bytes", "items", "level", "levels", "digits", "calls", "s"), 1),
    "KiB": constants.KIB,
    "MiB": constants.MIB,
    "min": 60,
}
SOURCES = {
    "key, in UTF-8 (at least 1 byte)": ("constants.KEY_BYTES_MAX",),
    "value, also after an append: by default, at most (`--value-bytes-max`)": (
        "constants.VALUE_BYTES_DEFAULT",
        "constants.VALUE_BYTES_CEILING",
    ),
    "value for a plain Perspective Broker script": ("transport.jelly.STRING_BYTES_MAX",),
    "timeout of a call: by default, below": ("constants.CALL_TIMEOUT_SECONDS", "client.pending_calls.SECONDS_MAX"),
    "writes in flight per Clerk and shard": ("client.sessions.SEQUENCES_IN_FLIGHT_MAX",),
    "`retry_after` of `Overloaded`": ("client.load_shedding.RETRY_SECONDS_MAX",),
    "operations per request of a Clerk": ("state_machine.commands.OPERATIONS_PER_REQUEST_MAX",),
    "steps of a transaction, and conditions": ("state_machine.transactions.STEPS_MAX",),
    "a transaction as a whole; its results together": ("constants.VALUE_BYTES_CEILING",),
    "keys of a lease in a shard": ("state_machine.leases.KEYS_PER_LEASE_MAX",),
    "changes that a server keeps for watches, in memory and on disk (`--history-seconds`, `--history-bytes`)": (
        "constants.HISTORY_SECONDS_DEFAULT",
        "constants.HISTORY_BYTES_DEFAULT",
    ),
    "last changes of each watched shard that it keeps in addition; all are dropped so long after the last watch": (
        "state_machine.history.HISTORY_BYTES_MAX",
        "replica.watch_polls.HISTORY_KEPT_SECONDS",
    ),
    "requests of watches that a group answers later": ("replica.watch_polls.HELD_MAX",),
    "shards: by default, at most (`--shards`)": ("constants.SHARDS_DEFAULT", "constants.SHARDS_MAX"),
    "line of a file for `load`; array or export that is read whole": ("cli.import_formats.LINE_BYTES_MAX",),
    "sessions per shard": ("constants.SESSIONS_PER_SHARD_MAX",),
    "stored answers of a session": ("constants.SESSION_RESULT_BYTES_MAX",),
    "stored answers of all sessions of a shard": (
        "state_machine.sessions._TOTAL_BYTES_FACTOR",
        "constants.SESSION_RESULT_BYTES_MAX",
    ),
    "users; size of their table": ("state_machine.users.USERS_MAX", "state_machine.users.TABLE_BYTES_MAX"),
    "prefixes per user to read, and as many to write; characters of each": (
        "state_machine.users.PREFIXES_MAX",
        "state_machine.users.PREFIX_CHARACTERS_MAX",
    ),
    "failed logins per user and address, then per second": (
        "server.authentication.LOGINS_AT_ONCE",
        "server.authentication.LOGINS_PER_SECOND",
    ),
    "refused requests per user, or per address before the login; then per second": (
        "server.authentication.REFUSALS_AT_ONCE",
        "server.authentication.REFUSALS_PER_SECOND",
    ),
    "connections waiting to be accepted": ("transport.endpoints.BACKLOG",),
    "connections per port: by default at least, at most (`--connections-max`)": (
        "transport.listener.CONNECTION_LIMITS.connections_max",
        "constants.CONNECTIONS_DEFAULT_MAX",
    ),
    "unauthenticated connections per port; time to log in": (
        "transport.listener.CONNECTION_LIMITS.unauthenticated_max",
        "transport.listener.CONNECTION_LIMITS.authentication_seconds",
    ),
    "message before the version is agreed": ("transport.broker.NEGOTIATION",),
    "message before the login": ("transport.broker.UNAUTHENTICATED",),
    "message after that": ("transport.broker.REQUEST",),
    "body of a request, sent in parts": ("constants.WIRE_BODY_BYTES_MAX",),
    "unfinished large bodies: per connection each way, per server, kept for": (
        "transport.chunks.UNFINISHED_MAX",
        "transport.chunks.TRANSFER_BYTES_MAX",
        "transport.chunks.TRANSFER_IDLE_SECONDS",
    ),
    "requests in flight per connection": (
        "transport.broker.LIMITS.calls_max",
        "transport.broker.LIMITS.call_bytes_max",
    ),
    "answers that a client has not read": ("transport.broker.LIMITS.reading_stops_bytes",),
    "unread answers: for so long, at any moment": (
        "transport.broker.LIMITS.unread_bytes_max",
        "transport.broker.LIMITS.unread_seconds",
        "transport.broker.LIMITS.unread_bytes_ceiling",
    ),
    "unread answers of all connections of a server; always allowed for each": (
        "transport.broker.LIMITS.unread_bytes_together",
        "transport.broker.UNREAD_BY_OUR_CLIENTS_BYTES",
    ),
    "silence with unread answers or a half-sent request": ("transport.listener.CONNECTION_LIMITS.stuck_seconds",),
    "silence without a call in flight": ("transport.listener.CONNECTION_LIMITS.idle_seconds",),
    "data waiting to be sent to one endpoint": ("constants.OUTBOX_BYTES_MAX",),
    "requests that a leader accepts: what it can execute in, and always": (
        "replica.load_shedding.QUEUE_SECONDS",
        "replica.load_shedding.BYTES_MIN",
    ),
    "commands waiting for the log of a group": (
        "replica.pending.COMMANDS_WAITING_MAX",
        "replica.pending.COMMAND_BYTES_WAITING_MAX",
    ),
    "snapshot without a request: for a `backup`, for a follower": (
        "replica.backup_handlers.BACKUP_SECONDS_MAX",
        "replica.snapshots.SNAPSHOT_SECONDS_MAX",
    ),
    "snapshots for followers at the same time": ("replica.snapshots.SNAPSHOTS_MAX",),
    "time between heartbeats; without a leader before an election, at most doubled": (
        "constants.HEARTBEAT_TICKS",
        "constants.ELECTION_TICKS",
    ),
    "moving shards that a `status` lists": ("state_machine.status.PENDING_TOLD_MAX",),
    "servers of groups in no configuration, known to a controller": ("server.unjoined_groups.SERVERS_MAX",),
    "connections to `--web`": ("web.restricted_http.CONNECTIONS_MAX",),
    "silence on a connection to `--web` or `--etcd`, except during a call or with gRPC": (
        "etcd.http_server.IDLE_SECONDS",
    ),
    "body of a request to `--etcd` before authentication; of all requests in progress": (
        "etcd.http_server.UNAUTHENTICATED_BODY_BYTES_MAX",
        "etcd.http_server.BODIES_BYTES_MAX",
    ),
    "calls of gRPC on one connection; watches in one call": ("etcd.grpc_server.CALLS_MAX", "etcd.watch.WATCHES_MAX"),
    "metadata of a call of gRPC; answer to a range": (
        "etcd.grpc_server.HEADERS_BYTES_MAX",
        "etcd.messages.ANSWER_BYTES_MAX",
    ),
    "token of an etcd client without use at this server": ("etcd.access.TOKEN_SECONDS",),
    "request to `--redis`: words; size, also of a whole `MULTI`; before the login": (
        "redis.requests.LIMITS.words_max",
        "redis.requests.LIMITS.bytes_max",
        "redis.requests.UNAUTHENTICATED_LIMITS.bytes_max",
    ),
    "requests to `--redis` that are not executed yet; one reply": (
        "redis.connection.WAITING_BYTES_MAX",
        "redis.replies.REPLY_BYTES_MAX",
    ),
    "cursors of `SCAN` at a server": ("redis.database_commands.CURSORS_MAX",),
    "browsers that watch one server; time in which one reads nothing": (
        "web.server_sent_events.WATCHERS_MAX",
        "web.server_sent_events.UNREAD_SECONDS_MAX",
    ),
    "console logins in progress per address, and with one name": (
        "web.login_throttle.PER_ADDRESS_MAX",
        "web.login_throttle.PER_NAME_MAX",
    ),
    "secrets hashed at the same time": ("web.login_throttle.HASHED_AT_ONCE",),
}
"""First cell of a row → constants with its figures, in this order."""
ON_OTHER_PAGES = [
    ("operating", "| `--log-bytes-max BYTES` .*?{} MiB", "constants.LOG_BYTES_MAX_DEFAULT", constants.MIB),
    ("operating", "| `--compare-seconds N` .*?{}", "server.settings.COMPARE_SECONDS_DEFAULT", 1),
    ("security", "the last {} changes", "state_machine.audit.RECORDS_MAX", 1),
    ("console", "the last {} events", "web.timeline.KEPT_MAX", 1),
    ("console", "{} at a time", "web.console_keys.PAGE_KEYS", 1),
    ("console", "the first {} characters", "web.console_keys.TEXT_CHARACTERS_MAX", 1),
    ("console", "or {} bytes", "web.console_keys.DATA_BYTES_MAX", 1),
    ("console", "after {} minutes without use", "web.console_auth.SESSION_SECONDS", 60),
]
"""Page, words around a figure, its constant, and the unit of the figure."""
LIMITS = {
    cells[0]: cells[1]
    for line in PAGE.partition("## Limits")[2].partition("## Exit status")[0].splitlines()
    if len(cells := [cell.strip() for cell in line.split("|")[1:-1]]) == 3
}
NAMED = {source for sources in SOURCES.values() for source in sources}


def value_of(source: str) -> Any:
    """Return the value of ``package.module.NAME`` or ``package.module.NAME.field``."""
    words = source.split(".")
    end = next(index for index, word in enumerate(words) if word.isupper())
    value = importlib.import_module(".".join(["twisted_kv", *words[:end]]))
    for word in words[end:]:
        value = getattr(value, word)
    return value


def figures_of(shown: str) -> list[float]:
    """Parse a list of ``NUMBER UNIT``, such as ``4 KiB, 64 items``."""
    pairs = [figure.partition(" ") for figure in shown.split(", ")]
    return [float(number.replace(",", "")) * UNITS[unit] for number, _, unit in pairs]


def test_every_row_with_a_figure_has_a_constant() -> None:
    with_figures = {what for what, limit in LIMITS.items() if limit[0].isdigit()}
    assert with_figures - SOURCES.keys() == {"number changed by an increment"}


@pytest.mark.parametrize("what", SOURCES)
def test_figures_are_equal_to_the_constants(what: str) -> None:
    shown, values = LIMITS[what], [value_of(source) for source in SOURCES[what]]
    if what == "stored answers of all sessions of a shard":
        values = [math.prod(values)]
    if SOURCES[what][0].endswith("_TICKS"):
        values = [value * constants.TICK_SECONDS for value in values]
    flat = [part for value in values for part in (value if isinstance(value, tuple) else (value,))]
    assert figures_of(shown) == flat


@pytest.mark.parametrize(("page", "words", "source", "unit"), ON_OTHER_PAGES)
def test_figures_on_other_pages(page: str, words: str, source: str, unit: int) -> None:
    text = " ".join((DOCS / f"{page}.md").read_text().split())
    pattern = words.replace("|", r"\|").replace("{}", r"([\d,]+)")
    assert [int(found.replace(",", "")) * unit for found in re.findall(pattern, text)] == [value_of(source)]


def test_every_limit_for_users_has_a_row() -> None:
    expected = {
        f"constants.{name}" for name in vars(constants) if name.startswith(("KEY_", "VALUE_", "SHARDS_", "CALL_"))
    }
    assert len(NAMED) > 60 and expected <= NAMED


def test_every_limit_of_a_connection_has_a_row() -> None:
    fields = {f"transport.broker.LIMITS.{field}" for field in Limits._fields}
    fields |= {f"transport.listener.CONNECTION_LIMITS.{field}" for field in ConnectionLimits._fields}
    fields -= {f"transport.listener.CONNECTION_LIMITS.{field}" for field in ("closing_seconds", "limits")}
    others = {
        *(f"transport.broker.{name}" for name in ("NEGOTIATION", "UNAUTHENTICATED", "REQUEST")),
        "transport.broker.UNREAD_BY_OUR_CLIENTS_BYTES",
        "transport.chunks.UNFINISHED_MAX",
        "transport.chunks.TRANSFER_BYTES_MAX",
        "constants.WIRE_BODY_BYTES_MAX",
        "constants.OUTBOX_BYTES_MAX",
    }
    assert fields | others <= NAMED


def test_the_console_limits_logins_as_other_servers_do() -> None:
    for name in ("LOGINS_AT_ONCE", "LOGINS_PER_SECOND"):
        assert value_of(f"web.login_throttle.{name}") == value_of(f"server.authentication.{name}")
