"""The shards that a group holds, and the states through which a shard goes when it moves to another group.

Begin with ``shard``, which executes writes exactly once, then read the table of transitions in ``migration``.
"""
