"""Randomized settings reach the production classes, and only for one run."""

from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.common.constants import ROWS_CHUNK_BYTES
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS, Knobs, draw_knobs
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.move_commands import PULLS, PullRows
from twisted_kv.state_machine.rows import BEGINNING
from twisted_kv.state_machine.sessions import Sessions
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.storage import run_table
from twisted_kv.transport.protocol import PEER_ROWS, ROWS_REQUEST, SHARD_PULL, RowsRequest


def opened(shard, count):
    for number in range(count):
        shard.sessions.open(b"%d" % number)
    return len(shard.sessions)


def test_small_session_tables_are_patched_for_one_run():
    with Knobs(sessions_max=2).patched():
        small = Shard()
    usual = Shard()
    assert (opened(small, 5), opened(usual, 5)) == (2, 5)


def test_separate_rows_for_results_are_patched_for_one_run():
    def rows():
        table = Sessions()
        table.record(table.open(b"n"), 1, 7, Done("x"))
        return len(list(table.rows()))

    with Knobs(inline_bytes=-1).patched():
        apart = rows()
    assert (apart, rows()) == (3, 2)


def test_small_merges_are_patched_for_one_run():
    before = run_table.MERGED_ROWS, run_table.MERGED_BYTES
    with Knobs(merged_rows=2).patched():
        assert (run_table.MERGED_ROWS, run_table.MERGED_BYTES) == (2, 100)
    assert before == (run_table.MERGED_ROWS, run_table.MERGED_BYTES)


def test_rows_are_requested_in_small_chunks():
    wire = ScriptedNetwork(others=b"")
    network = Knobs(chunk_bytes=250).wrap_network(wire)
    network.call("e", SHARD_PULL, PULLS.encode(PullRows(1, 2, BEGINNING, ROWS_CHUNK_BYTES, False)), 1.0)
    network.call("e", PEER_ROWS, ROWS_REQUEST.encode(RowsRequest(1, 2, None, ROWS_CHUNK_BYTES)), 1.0)
    network.call("e", "other", b"as it is", 1.0)
    pull, rows, other = [(call.verb, call.body) for call in wire.calls]
    assert PULLS.decode(pull[1]) == PullRows(1, 2, BEGINNING, 250, False)
    assert ROWS_REQUEST.decode(rows[1]) == RowsRequest(1, 2, None, 250)
    assert other == ("other", b"as it is")
    assert DEFAULT_KNOBS.wrap_network(wire) is wire


def test_every_setting_is_changed_in_some_runs_and_none_in_others():
    drawn = [draw_knobs(World(seed).random_for("knobs"), (0.0, 0.5)) for seed in range(100)]
    assert DEFAULT_KNOBS in drawn
    for name in ("chunk_bytes", "sessions_max", "results_max", "inline_bytes", "drift"):
        assert len({getattr(knobs, name) for knobs in drawn}) > 1
    for name in ("election_ticks", "window_messages", "window_bytes", "append_bytes_max", "entry_bytes_max"):
        assert len({getattr(knobs.settings, name) for knobs in drawn}) > 1


def test_a_plan_can_require_small_session_tables():
    drawn = [draw_knobs(World(seed).random_for("knobs"), (0.0,), (1, 2)) for seed in range(50)]
    assert {knobs.sessions_max for knobs in drawn} == {1, 2}
    assert any(knobs.settings == DEFAULT_KNOBS.settings for knobs in drawn)


def test_a_plan_can_require_small_chunks():
    drawn = [draw_knobs(World(seed).random_for("knobs"), (0.0,), (), (100, 250)) for seed in range(50)]
    assert {knobs.chunk_bytes for knobs in drawn} == {100, 250}
    assert any(knobs.settings == DEFAULT_KNOBS.settings for knobs in drawn)


def test_the_speed_of_clocks_is_within_the_drift():
    random = World(1).random_for("clock")
    rates = [Knobs(drift=0.5).draw_clock_speed(random) for _ in range(100)]
    assert 0.5 <= min(rates) < 0.7 < 1.3 < max(rates) <= 1.5
    assert DEFAULT_KNOBS.draw_clock_speed(random) == 1.0
