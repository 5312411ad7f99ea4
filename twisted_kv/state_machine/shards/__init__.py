"""A group's copies of shards, and the states through which a copy goes when it moves to another group.

Start with ``shard``, which executes each write exactly once. Then read the transition table in ``migration``, and
``shard_table``, which keeps all copies of a group.
"""
