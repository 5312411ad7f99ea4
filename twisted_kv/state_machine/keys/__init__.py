"""The keys of one shard: their values, revisions, order, expiry, leases and history, and transactions on them.

Start with ``key_table``, which stores the keys and uses most of the other modules.
"""
