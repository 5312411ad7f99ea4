"""The calls of a Clerk on keys: reads, writes, transactions, scans and leases.

Begin with ``key_calls``, then read ``router``.
"""
