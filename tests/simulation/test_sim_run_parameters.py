"""The plan and the seed determine the shape of a run."""

from twisted_kv.simulation.nemesis.plans import MIXED, PLANS, Plan, ShapeHints
from twisted_kv.simulation.nemesis.random_limits import DEFAULT_KNOBS
from twisted_kv.simulation.runner.run_parameters import ENDINGS, draw_consensus, draw_shape
from twisted_kv.simulation.world.world import World


def test_the_cores_of_mixed_plans_are_drawn_for_each_group():
    drawn = [draw_consensus(World(seed).random_for("consensus"), MIXED, (0, 100, 101)) for seed in range(40)]
    assert {tuple(each) for each in drawn} == {(0, 100, 101)}
    assert len({tuple(each.values()) for each in drawn}) == 8
    assert draw_consensus(World(1).random_for("consensus"), "paxos", (0, 100)) == {0: "paxos", 100: "paxos"}


def test_plans_determine_the_shape_of_a_run():
    """Plans without faults use the default settings."""

    def shapes(plan):
        return [draw_shape(World(seed).random_for("shape"), plan) for seed in range(60)]

    assert {shape.ending for shape in shapes(PLANS["everything"])} == set(ENDINGS)
    assert {shape.knobs for shape in shapes(PLANS["calm"])} == {DEFAULT_KNOBS}
    plan_of_five = Plan(
        "x", {"crash": 1.0}, shape=ShapeHints(controllers=(5,), groups=(1,), members=(5,), reads=0.9, rivals=True)
    )
    shape = shapes(plan_of_five)[0]
    assert (shape.controllers, shape.groups, shape.reads, shape.rivals) == (5, {100: 5}, 0.9, {100: 5})
    one_process = shapes(Plan("y", shape=ShapeHints(one_process=True)))
    assert "a majority heals" not in {shape.ending for shape in one_process}
    for shape in shapes(plan_of_five):
        settings, drift = shape.knobs.settings, shape.knobs.drift
        assert settings.heartbeat_ticks / (1 - drift) < settings.election_ticks / (1 + drift)


def test_a_new_member_can_replay_the_log_in_a_bounded_number_of_messages():
    shapes = [draw_shape(World(seed).random_for("shape"), PLANS["recoveries"]) for seed in range(100)]
    tiny = [shape for shape in shapes if shape.knobs.settings.append_bytes_max <= 300]
    assert max(shape.log_bytes_max for shape in tiny) == 150_000
    assert max(shape.log_bytes_max for shape in shapes) == 1 << 20
