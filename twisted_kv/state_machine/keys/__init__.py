"""The keys of one shard: their values, revisions, order, expiry, leases and history, and transactions on them.

Begin with ``key_table``, which holds the keys and uses most of the other modules.
"""
