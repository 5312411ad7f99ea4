"""The steps of ``Test1`` of the courses' view service, on a group of two (pair_lab).

Other than there, both servers must be up once before the first view, and a restarted server has its data. One that has
lost them is the courses' restarted server.
"""

import pytest

from tests.scenarios.kv_lab import GID
from tests.scenarios.pair_lab import PairLab, View, pair_test

RETURN_SECONDS = 3.0
"""A new backup copies the data first, and the leader looks for one twice a second."""


@pytest.mark.slow
def test_first_primary(tmp_path, consensus):
    lab = PairLab(tmp_path, 2, consensus)

    async def scenario(lab):
        await lab.stop(GID, 2)
        await lab.sleep(2.0)
        assert lab.view() is None
        await lab.start(GID, 2)
        await lab.until(lab.view, 2.0)

    lab.run(scenario)


@pytest.mark.slow
@pair_test()
async def test_first_backup(lab):
    await lab.sleep(5.0)
    assert (lab.view(), lab.epoch(1), lab.epoch(2)) == (View(1, 2), 0, 0)
    assert lab.status(1)["replicas"] == 2 and "alone" not in lab.status(1)


@pytest.mark.slow
@pair_test()
async def test_backup_takes_over_if_primary_fails(lab):
    await lab.stop(GID, 1)
    await lab.expect(2)
    assert lab.epoch(2) == 1 and lab.status(2)["alone"]


@pytest.mark.slow
@pair_test()
async def test_restarted_server_becomes_backup(lab):
    await lab.stop(GID, 1)
    await lab.expect(2)
    await lab.start(GID, 1)
    await lab.expect(2, 1, RETURN_SECONDS)
    assert lab.epoch(2) == 2 and "alone" not in lab.status(2)


@pytest.mark.slow
@pair_test(3)
async def test_idle_third_server_becomes_backup_if_primary_fails(lab):
    assert lab.status(3)["spare"]
    await lab.stop(GID, 1)
    await lab.expect(2, 3, RETURN_SECONDS)
    await lab.start(GID, 1)
    assert await lab.expect_both() == View(2, 3)
    assert lab.status(1)["spare"] and "spare" not in lab.status(3)


@pytest.mark.slow
@pair_test()
async def test_restarted_primary_treated_as_dead(lab):
    await lab.recorded(lab.clerk(), "put", "a", "1")
    lab.cluster.wipe(lab.server(1))
    await lab.start(GID, 1)
    await lab.expect(2)
    assert await lab.recorded(lab.clerk(), "get", "a") == "1"
    await lab.expect(2, 1, RETURN_SECONDS)


@pytest.mark.slow
@pair_test()
async def test_dead_backup_is_removed_from_view(lab):
    await lab.stop(GID, 2)
    await lab.expect(1)


@pytest.mark.slow
@pair_test()
async def test_viewserver_waits_for_primary_to_ack_view(lab):
    """The primary gives the other one its vote back, and dies before that has the entry."""
    await lab.stop(GID, 2)
    await lab.expect(1)
    await lab.start(GID, 2)

    def on_crash_point(point, name):
        if (point, name) == ("before append", lab.server(1)):
            lab.cut(name, lab.server(2))

    lab.cluster.on_crash_point = on_crash_point
    await lab.until(lambda: lab.epoch(1) == 2, RETURN_SECONDS)
    await lab.stop(GID, 1)
    await lab.sleep(5.0)
    assert lab.view() is None


@pytest.mark.slow
@pair_test()
async def test_uninitialized_server_cannot_become_primary(lab):
    await lab.stop(GID, 1)
    lab.cluster.wipe(lab.server(2))
    await lab.start(GID, 2)
    await lab.sleep(5.0)
    assert lab.view() is None
    await lab.start(GID, 1)
    await lab.expect(1, 2, 2 * RETURN_SECONDS)
