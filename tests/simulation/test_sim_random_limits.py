"""Randomized settings reach the production classes, and only for one run."""

from collections import Counter
from dataclasses import fields, is_dataclass

import pytest

from tests.support.inspected_cluster import InspectedCluster
from tests.support.scripted_network import ScriptedNetwork
from twisted_kv.common.constants import ROWS_CHUNK_BYTES
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS, Knobs, draw_knobs
from twisted_kv.simulation.world.world import World
from twisted_kv.state_machine.move_commands import PULLS, PullRows
from twisted_kv.state_machine.rows import BEGINNING
from twisted_kv.state_machine.shards.shard import Shard
from twisted_kv.transport.peer_messages import ROWS_REQUEST, RowsRequest
from twisted_kv.transport.protocol import PEER_ROWS, SHARD_PULL


def opened(shard, count):
    for number in range(count):
        shard.sessions.open(b"%d" % number)
    return len(shard.sessions)


def test_the_members_and_clerks_of_a_cluster_get_its_knobs():
    knobs = DEFAULT_KNOBS.changed(sessions_max=2, lane_pieces=3, page_keys=4)
    with InspectedCluster(groups=1, members=1, controllers=1, shards=1, knobs=knobs) as cluster:
        member = cluster.member("g100-1")
        assert (opened(member.machine.copies[0].contents, 5), opened(Shard(), 5)) == (2, 5)
        assert member.parts.settings.lane_pieces == 3
        assert cluster.clerk().router.settings.page_keys == 4


def test_each_name_belongs_to_one_setting():
    def names(settings):
        for each in fields(settings):
            yield each.name
            yield from names(value) if is_dataclass(value := getattr(settings, each.name)) else ()

    assert max(Counter(names(DEFAULT_KNOBS)).values()) == 1
    with pytest.raises(AssertionError, match="unknown settings"):
        DEFAULT_KNOBS.changed(session_max=2)


def test_inconsistent_settings_are_rejected():
    with pytest.raises(AssertionError, match="a fragment must not itself be large"):
        DEFAULT_KNOBS.changed(large_bytes=1000)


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
    for name in ("chunk_bytes", "drift", "storage"):
        assert len({getattr(knobs, name) for knobs in drawn}) > 1
    for name in ("sessions_max", "results_max", "inline_bytes"):
        assert len({getattr(knobs.member.machine.replicated, name) for knobs in drawn}) > 1
    for name in ("election_ticks", "window_messages", "window_bytes", "append_bytes_max", "entry_bytes_max"):
        assert len({getattr(knobs.settings, name) for knobs in drawn}) > 1


def test_a_plan_can_require_small_session_tables():
    drawn = [draw_knobs(World(seed).random_for("knobs"), (0.0,), (1, 2)) for seed in range(50)]
    assert {knobs.member.machine.replicated.sessions_max for knobs in drawn} == {1, 2}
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
