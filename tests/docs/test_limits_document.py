"""The limits in docs/reference/limits.md are equal to the constants of the package."""

import importlib
import re
from typing import Any

import pytest

import twisted_kv.common.constants as constants
from tests.support.manual_pages import page_text

PAGE = page_text("limits")
UNITS = {
    "": 1,
    **dict.fromkeys(("bytes", "items", "level", "levels", "s"), 1),
    "KiB": constants.KIB,
    "MiB": constants.MIB,
    "min": 60,
}
SOURCES = {
    "Key size in UTF-8 (keys must not be empty)": ("common.constants.KEY_BYTES_MAX",),
    "Value size by default, including after an append": ("common.constants.VALUE_BYTES_DEFAULT",),
    "Value size with the highest `--value-bytes-max`": ("common.constants.VALUE_BYTES_CEILING",),
    "Value size in a [plain Perspective Broker script](../other-clients/perspective-broker.md#large-values)": (
        "transport.jelly.STRING_BYTES_MAX",
    ),
    "Conditions per transaction, or steps per branch (`then` or `otherwise`)": (
        "state_machine.transactions.STEPS_MAX",
    ),
    "Size of a transaction (including about 15 bytes per step) or of its results": (
        "common.constants.VALUE_BYTES_CEILING",
    ),
    "Duration of a transaction's turn on a [contended key](../programming/keys.md#contended-keys)": (
        "state_machine.commit_commands.TURN_SECONDS_MAX",
    ),
    "Keys per lease in one shard": ("state_machine.keys.leases.KEYS_PER_LEASE_MAX",),
    "Default call timeout": ("common.constants.CALL_TIMEOUT_SECONDS",),
    "History age by default (`--history-seconds`)": ("common.constants.HISTORY_SECONDS_DEFAULT",),
    "History size across all shards, by default (`--history-bytes`)": ("common.constants.HISTORY_BYTES_DEFAULT",),
    "History retention after a shard's last watch ends": ("replica.settings.MEMBER_SETTINGS.history_seconds",),
    "Session idle timeout (no writes)": ("state_machine.settings.MACHINE_SETTINGS.replicated.session_period_ms",),
    "Sessions per shard": ("common.constants.SESSIONS_PER_SHARD_MAX",),
    "Users": ("state_machine.users.USERS_MAX",),
    "Quotas": ("state_machine.quotas.QUOTAS_MAX",),
    "Read or write prefixes per user (counted separately)": ("state_machine.users.PREFIXES_MAX",),
    "Characters per prefix": ("state_machine.users.PREFIX_CHARACTERS_MAX",),
    "Burst of failed logins per user and address": ("listeners.access.login_throttle.LOGINS_AT_ONCE",),
    "Failed logins per second after that burst": ("listeners.access.login_throttle.LOGINS_PER_SECOND",),
    "Unauthenticated connections": ("transport.listener.CONNECTION_LIMITS.handshakes_max",),
    "Idle unauthenticated connections, with no TLS handshake or login in progress": (
        "transport.listener.CONNECTION_LIMITS.unauthenticated_max",
    ),
    "Idle time before authentication": ("transport.listener.CONNECTION_LIMITS.authentication_seconds",),
    "Time per handshake step": ("transport.listener.CONNECTION_LIMITS.handshake_seconds",),
    "Total size of in-flight requests per server": ("listeners.etcd.http_server.BODIES_BYTES_MAX",),
    "Watches per stream": ("listeners.etcd.watch.WATCHES_MAX",),
    "Arguments per request, including the command name": ("listeners.redis.requests.LIMITS.words_max",),
    "Size of a request or a whole `MULTI`": ("listeners.redis.requests.LIMITS.bytes_max",),
    "Reply size": ("listeners.redis.replies.REPLY_BYTES_MAX",),
    "Keys read by a command, `MULTI` or script": ("listeners.redis.settings.REDIS_SETTINGS.keys_max",),
    "Keys and collection pages changed by a command, `MULTI` or script (count, total size)": (
        "state_machine.transactions.STEPS_MAX",
        "common.constants.VALUE_BYTES_CEILING",
    ),
    "Bytes read and written by a command, `MULTI` or script": (
        "listeners.redis.settings.REDIS_SETTINGS.handled_bytes_max",
    ),
    "Collection members read or written by one command": ("listeners.redis.commands.containers.MEMBERS_MAX",),
    "List elements searched by one command": ("listeners.redis.commands.list_commands.SEARCHED_MAX",),
    "Key size for a collection": ("listeners.redis.execution.view.COLLECTION_KEY_BYTES_MAX",),
    "Keys that clients are blocked on, per server": ("listeners.redis.execution.waiters.KEYS_MAX",),
    "Script size": ("listeners.redis.commands.script_commands.SCRIPT_BYTES_MAX",),
    "Script memory": ("listeners.redis.settings.REDIS_SETTINGS.script_bytes_max",),
    "Script run time, excluding the Redis commands that it calls": (
        "listeners.redis.settings.REDIS_SETTINGS.script_seconds",
    ),
    "Script run time, including those commands": ("listeners.redis.lua.processes.TOTAL_SECONDS_MAX",),
    "Commands per script": ("listeners.redis.settings.REDIS_SETTINGS.script_calls_max",),
}
"""First cell of a row → constants with its figures, in this order."""
IN_SENTENCES = [
    ("limits", "has {} shards by default", "common.constants.SHARDS_DEFAULT", 1),
    ("limits", "and at most {}. Choose", "common.constants.SHARDS_MAX", 1),
    ("limits", "at most {} replica slots", "common.constants.PLACES_MAX", 1),
    ("limits", "replication factor is at most {}", "operations.hosts.messages.REPLICAS_MAX", 1),
    ("limits", "must be below {}", "consensus.paxos.ballots.NODES_MAX", 1),
    ("limits", "at least {} connections", "transport.listener.CONNECTION_LIMITS.connections_max", 1),
    ("limits", "no more than {}, unless", "common.constants.CONNECTIONS_DEFAULT_MAX", 1),
    ("limits", "a connection {} s after", "transport.tcp_options.VANISHED_SECONDS", 1),
    ("limits", "or after {} s on `--etcd`", "listeners.etcd.http_server.IDLE_SECONDS", 1),
    ("etcd", "larger than {} MiB", "operations.admin.import_formats.LINE_BYTES_MAX", constants.MIB),
    ("security", "the last {} changes", "state_machine.settings.MACHINE_SETTINGS.replicated.audit_records", 1),
    ("console", "after {} minutes of inactivity", "web.console_auth.SESSION_SECONDS", 60),
]
"""Page, words around a figure, its constant, and the unit of the figure."""
WITHOUT_CONSTANT = {
    "64 bits": "the size of an integer in MessagePack",
    "about 15 bytes per step": "an estimate of the encoding",
    "at most 70 s": "the sum of the steps of a handshake, which tests/transport/test_listener.py checks",
    "UTF-8": "a name",
    "IPv4 address or an IPv6 /64 network": "names, and the usual size of a network",
    "status 429": "a status of HTTP",
    "code 8": "a status of gRPC",
    "above 127": "the end of ASCII",
    "2 KiB smaller": "the margin in list_commands.py at the default value limit",
}
"""Words with a figure on the page → why no constant has it."""
LIMITS = {
    cells[0]: cells[1]
    for line in PAGE.splitlines()
    if len(cells := [cell.strip() for cell in line.split("|")[1:-1]]) == 3
}
NAMED = {source for sources in SOURCES.values() for source in sources} | {source for _, _, source, _ in IN_SENTENCES}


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


def pattern_of(words: str) -> str:
    """Return the pattern of words in which ``{}`` stands for a figure."""
    return r"(\d+(?:,\d{3})*)".join(map(re.escape, words.split("{}")))


def test_every_figure_has_a_constant_or_a_reason() -> None:
    rest = " ".join(PAGE.split())
    checked = [pattern_of(words) for page, words, _, _ in IN_SENTENCES if page == "limits"]
    for words in WITHOUT_CONSTANT:
        assert words in rest
    for what in SOURCES:
        rest = rest.replace(f"{what} | {LIMITS[what]} |", what)
    for pattern in [*checked, *map(re.escape, WITHOUT_CONSTANT)]:
        rest = re.sub(pattern, "", rest)
    assert re.findall(r".{0,30}\d.{0,30}", rest) == []


@pytest.mark.parametrize("what", SOURCES)
def test_figures_are_equal_to_the_constants(what: str) -> None:
    shown, values = LIMITS[what], [value_of(source) for source in SOURCES[what]]
    if SOURCES[what][0].endswith("_TICKS"):
        values = [value * constants.TICK_SECONDS for value in values]
    if SOURCES[what][0].upper().endswith("_MS"):
        values = [value / 1000 for value in values]
    flat = [part for value in values for part in (value if isinstance(value, tuple) else (value,))]
    assert figures_of(shown) == flat


@pytest.mark.parametrize(("page", "words", "source", "unit"), IN_SENTENCES)
def test_figures_in_sentences(page: str, words: str, source: str, unit: int) -> None:
    text = " ".join(page_text(page).split())
    assert [int(found.replace(",", "")) * unit for found in re.findall(pattern_of(words), text)] == [value_of(source)]


def test_every_limit_for_users_is_on_the_page() -> None:
    expected = {
        f"common.constants.{name}"
        for name in vars(constants)
        if name.startswith(("KEY_", "VALUE_", "SHARDS_", "CALL_"))
    }
    assert expected <= NAMED
