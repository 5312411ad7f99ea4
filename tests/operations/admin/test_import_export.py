import io
import json
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from twisted.internet.defer import Deferred, ensureDeferred, fail, succeed
from twisted.python.failure import Failure

from tests.support.single_calls import SingleCalls
from twisted_kv.client.settings import ClientSettings
from twisted_kv.errors import CommandRefused, GroupFull, KeyTooLong, OutcomeUnknown, ValueTooLarge
from twisted_kv.operations.admin import key_pages
from twisted_kv.operations.admin.import_export import dump, load
from twisted_kv.operations.admin.import_formats import parse_line
from twisted_kv.state_machine.commands import Scanned
from twisted_kv.state_machine.configuration import Configuration, ShardOwner, shard_of

SHARDS = 4
SECONDS = 7.0
ROUND_KEYS = 256


class Clerk:
    """A store in memory, whose scans return two keys at a time."""

    def __init__(self) -> None:
        self.data: dict[str, Any] = {}
        self.router = SingleCalls(self)
        self.fails: dict[str, Exception] = {}
        self.scans = 0
        self.owned = [True] * SHARDS
        self.ends: dict[str, tuple[int | None, int]] = {}

    def put(self, key: str, value: Any, *, ttl: float | None = None, timeout: float) -> Deferred[None]:
        assert timeout == SECONDS
        if key in self.fails:
            return fail(self.fails[key])
        self.data[key] = value
        if ttl is not None:
            self.ends[key] = (round(1000 * ttl), 0)
        return succeed(None)

    @property
    def configuration(self) -> Configuration:
        holders = tuple(ShardOwner(1, 1, 1) if owned else None for owned in self.owned)
        return Configuration(num=1, shards=(1,) * SHARDS, holders=holders)

    def scan(self, shard: int, after: str | None, bytes_max: int, *, timeout: float) -> Deferred[Scanned]:
        assert timeout == SECONDS
        assert self.owned[shard]
        self.scans += 1
        keys = sorted(key for key in self.data if shard_of(key, SHARDS) == shard and (after is None or key > after))
        ends = {key: self.ends[key] for key in keys[:2] if key in self.ends}
        return succeed(Scanned(tuple(keys[:2]), tuple(self.data[key] for key in keys[:2]), len(keys) <= 2, ends))


def result(work: Coroutine[Any, Any, Any]) -> Any:
    ended: list[Any] = []
    ensureDeferred(work).addBoth(ended.append)
    if isinstance(ended[0], Failure):
        ended[0].raiseException()
    return ended[0]


def no_progress(*done: float) -> None: ...


def into(lines: list[str]) -> Callable[[str], None]:
    return lambda text: lines.extend(io.StringIO(text))


@pytest.mark.slow
@given(st.dictionaries(st.text(min_size=1), st.text() | st.binary(), max_size=30))
@example({"queue/{0}/running/": ""})
def test_load_restores_what_dump_has_written(data: dict[str, Any]) -> None:
    """Text stays text, and bytes stay bytes."""
    source, target = Clerk(), Clerk()
    source.data = data
    lines: list[str] = []
    assert result(dump(source, source.configuration, into(lines), SECONDS, no_progress)) == (len(data), 0, 0)
    fields = [json.loads(line) for line in lines]
    assert len(lines) == len(data) and lines == [json.dumps(each, ensure_ascii=False) + "\n" for each in fields]
    assert result(load(target, lines, SECONDS, no_progress)) == (len(data), 0, 0)
    assert target.data == data


def test_a_dump_leaves_out_keys_with_a_lease_and_has_the_times_to_live() -> None:
    """Nobody would delete a copy of a lock, or of a counter that belongs to these five seconds."""
    source, target = Clerk(), Clerk()
    source.data = {"lock/deploy/1": "", "limit/ann": "9", "due": "x", "setting": b"\xff"}
    source.ends = {"lock/deploy/1": (None, 17), "limit/ann": (4200, 0), "due": (-3, 0)}
    lines: list[str] = []
    assert result(dump(source, source.configuration, into(lines), SECONDS, no_progress)) == (3, 1, 0)
    assert result(load(target, lines, SECONDS, no_progress)) == (3, 0, 0)
    assert target.data == {"limit/ann": "9", "due": "x", "setting": b"\xff"}
    assert target.ends == {"limit/ann": (4200, 0), "due": (1, 0)}


def test_load_leaves_out_keys_with_a_lease_of_another_store() -> None:
    clerk = Clerk()
    leader = {"key": "bGVhZGVy", "create_revision": 3, "mod_revision": 3, "version": 1, "value": "YQ==", "lease": 7}
    lines = [json.dumps(leader), json.dumps(leader | {"key": "YQ==", "lease": 0})]
    assert result(load(clerk, lines, SECONDS, no_progress)) == (1, 1, 0)
    assert clerk.data == {"a": "a"}


def test_a_scan_goes_on_until_the_last_key() -> None:
    clerk = Clerk()
    clerk.data = {f"{{tag}}{number}": "v" for number in range(5)}
    lines: list[str] = []
    assert result(dump(clerk, clerk.configuration, into(lines), SECONDS, no_progress)) == (5, 0, 0)
    assert [json.loads(line)["key"] for line in lines] == sorted(clerk.data)


def test_a_shard_that_never_had_an_owner_is_skipped() -> None:
    """It is empty, and no group could answer."""
    clerk = Clerk()
    clerk.owned[2] = False
    progress: list[float] = []
    dumping = dump(clerk, clerk.configuration, lambda line: None, SECONDS, lambda _, share: progress.append(share))
    assert result(dumping) == (0, 0, 0)
    assert clerk.scans == SHARDS - 1
    assert progress == [0, 0.25, 0.75, 1]


def test_the_last_value_of_a_repeated_key_wins() -> None:
    clerk = Clerk()
    clerk.router.settings = ClientSettings(round_keys=ROUND_KEYS)
    lines = [json.dumps({"key": "k", "value": str(number)}) for number in range(3 * ROUND_KEYS)]
    progress: list[int] = []
    assert result(load(clerk, lines, SECONDS, progress.append)) == (3 * ROUND_KEYS, 0, 0)
    assert clerk.data == {"k": str(3 * ROUND_KEYS - 1)}
    assert progress == [ROUND_KEYS, 2 * ROUND_KEYS, 3 * ROUND_KEYS]


def test_the_bytes_in_flight_are_limited() -> None:
    """All puts in flight must end within one timeout."""
    clerk = Clerk()
    value = "v" * (key_pages.ROUND_BYTES // 4)
    lines = [json.dumps({"key": str(number), "value": value}) for number in range(10)]
    progress: list[int] = []
    assert result(load(clerk, lines, SECONDS, progress.append)) == (10, 0, 0)
    assert progress == [4, 8, 10]
    assert len(clerk.data) == 10


def test_empty_lines_are_skipped() -> None:
    clerk = Clerk()
    result(load(clerk, ['{"key": "é", "value": "ü"}\n'.encode(), b"\n", b"  \n"], SECONDS, no_progress))
    assert clerk.data == {"é": "ü"}


@pytest.mark.parametrize(
    "line",
    [
        "nonsense",
        "[]",
        "{}",
        '{"key": "k"}',
        '{"key": 3, "value": "v"}',
        '{"key": "k", "value": 3}',
        '{"key": "k", "value": "v", "value_base64": "YQ=="}',
        '{"key": "k", "value_base64": "?"}',
        '{"key": "k", "value_base64": 3}',
        '{"key": "k", "value": "v", "ttl": -3}',
        b"\xff",
        "[" * 100_000,
        '{"key":' * 100_000,
    ],
    ids=lambda line: repr(line[:30]),
)
def test_the_error_has_the_number_of_an_invalid_line(line: str | bytes) -> None:
    clerk = Clerk()
    with pytest.raises(CommandRefused, match="line 2: "):
        result(load(clerk, ['{"key": "a", "value": "b"}', line], SECONDS, no_progress))
    assert clerk.data == {"a": "b"}
    with pytest.raises(ValueError, match=r"\w"):
        parse_line(line)


def test_a_refused_first_line_loads_nothing() -> None:
    clerk = Clerk()
    clerk.fails["a"] = ValueTooLarge("so large")
    with pytest.raises(ValueTooLarge, match=r"^line 1: so large; nothing was loaded$"):
        result(load(clerk, ['{"key": "a", "value": ""}'], SECONDS, no_progress))


@pytest.mark.parametrize(("kind", "advice"), [(OutcomeUnknown, "load"), (ValueTooLarge, "correct and load")])
def test_a_failed_put_is_raised_with_its_line(kind: Callable[[str], Exception], advice: str) -> None:
    """The type of the error determines the exit status."""
    clerk = Clerk()
    clerk.fails["b"] = kind("so large")
    lines = [json.dumps({"key": key, "value": ""}) for key in "abc"]
    message = f"line 2: so large; the lines up to 3 are loaded but for 2: {advice} these again"
    with pytest.raises(type(kind("")), match=f"^{message}$"):
        result(load(clerk, lines, SECONDS, no_progress))
    assert clerk.data.keys() == {"a", "c"}


def test_many_failed_puts_are_counted() -> None:
    clerk = Clerk()
    clerk.router.settings = ClientSettings(round_keys=ROUND_KEYS)
    lines = [json.dumps({"key": f"k{number}", "value": ""}) for number in range(ROUND_KEYS + 20)]
    clerk.fails = {f"k{number}": ValueTooLarge("so large") for number in range(ROUND_KEYS, ROUND_KEYS + 12)}
    message = "line 257: .* 12 of the lines from 257 to 276 may be missing: correct and load all again"
    with pytest.raises(ValueTooLarge, match=message):
        result(load(clerk, lines, SECONDS, no_progress))
    assert len(clerk.data) == ROUND_KEYS + 8


@pytest.mark.parametrize(
    ("key", "error", "text"),
    [
        ("", CommandRefused, "the key is empty; a key has 1 to 4096 bytes"),
        (
            "k" * 5000,
            KeyTooLong,
            "the key has 5000 bytes; 1 to 4096 are allowed",
        ),
    ],
    ids=["empty", "long"],
)
def test_load_stops_at_an_invalid_key(key: str, error: type[Exception], text: str) -> None:
    clerk = Clerk()
    lines = [json.dumps({"key": each, "value": ""}) for each in ("a", key, "c")]
    with pytest.raises(error, match=f"^line 2: {text}; the lines before it are loaded$"):
        result(load(clerk, lines, SECONDS, no_progress))
    assert clerk.data.keys() == {"a"}


def test_errors_in_an_export_have_the_number_of_the_entry() -> None:
    clerk = Clerk()
    entries = [{"key": key, "flags": 0, "value": "eA=="} for key in ("a", "b", "")]
    with pytest.raises(CommandRefused, match=r"^entry 3: the key is empty; .*; the entries before it are loaded$"):
        result(load(clerk, [json.dumps(entries)], SECONDS, no_progress))
    assert clerk.data == {"a": "x", "b": "x"}
    clerk.fails["b"] = OutcomeUnknown("too late")
    message = "^entry 2: too late; the entries up to 2 are loaded but for 2: load these again$"
    with pytest.raises(OutcomeUnknown, match=message):
        result(load(clerk, [json.dumps(entries)], SECONDS, no_progress))
    clerk.fails["b"] = GroupFull("full")
    with pytest.raises(GroupFull, match=r"only some entries are loaded: make room, and then load all of them again$"):
        result(load(clerk, [json.dumps(entries)], SECONDS, no_progress))


def test_empty_lines_are_not_counted() -> None:
    assert result(load(Clerk(), ["\n", '{"key": "a", "value": ""}\n', "\n"], SECONDS, no_progress)) == (1, 0, 0)


def test_an_invalid_first_line_means_that_nothing_was_loaded() -> None:
    with pytest.raises(CommandRefused, match=r"^line 1: no \"key\"; nothing was loaded$"):
        result(load(Clerk(), ["{}"], SECONDS, no_progress))
