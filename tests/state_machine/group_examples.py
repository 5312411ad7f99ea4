"""Groups in typical situations: before the first configuration, serving shards, and moving one."""

from tests.state_machine.scripted_groups import Group, History, key_in, put, settle
from twisted_kv.state_machine.commands import Done
from twisted_kv.state_machine.settings import MACHINE_SETTINGS

K0, K1 = key_in(0, 2), key_in(1, 2)


def cluster(*gids, shards=2, settings=MACHINE_SETTINGS):
    """Return a history and groups that have not applied anything."""
    return History(shards), {gid: Group(gid, settings) for gid in gids}


def serving_both(value="v", settings=MACHINE_SETTINGS):
    """Return a history and groups: group 1 serves shards 0 and 1, each with a session and a key; 2 and 3 follow."""
    history, groups = cluster(1, 2, 3, settings=settings)
    history.assign(1, 1)
    settle(groups, history)
    for shard, key in enumerate((K0, K1)):
        assert groups[1].open(shard) == Done(1)
        assert groups[1].write(put(key, value, 1)) == (Done(),)
    return history, groups


def moving(value="v", settings=MACHINE_SETTINGS):
    """As ``serving_both``; then shard 0 is given to group 2, and both groups have applied this configuration."""
    history, groups = serving_both(value, settings)
    configuration = history.assign(2, 1)
    groups[1].configure(configuration)
    groups[2].configure(configuration)
    return history, groups
