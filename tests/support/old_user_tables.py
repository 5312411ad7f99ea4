"""Groups that store the user table as groups below feature level 4 did, until they raise their level."""

from contextlib import contextmanager

from twisted_kv.replica.tasks import level_raiser
from twisted_kv.state_machine.commands import RaiseLevel
from twisted_kv.state_machine.feature_level import LEVEL_MIN
from twisted_kv.state_machine.group import group_state, shard_group


@contextmanager
def old_user_tables(monkeypatch):
    """Within the block, groups stay at LEVEL_MIN, and drop previous passwords, rate limits and quotas at that level."""
    for module in (group_state, shard_group):
        for rule in ("stores_limits", "stores_previous_passwords"):
            monkeypatch.setattr(module, rule, lambda level: level > LEVEL_MIN)
    with monkeypatch.context() as held:
        held.setattr(level_raiser, "RaiseLevel", lambda _, version: RaiseLevel(LEVEL_MIN, version))
        yield held
