"""The shards that a group stores, and the states through which a shard goes when it moves to another group.

The data that one group stores for one shard is called a *copy*. Start with ``shard``, which executes each write exactly
once. Then read the transition table in ``migration``, and ``shard_table``, which keeps all of a group's copies.
"""
