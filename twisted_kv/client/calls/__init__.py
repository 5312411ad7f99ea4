"""A Clerk's calls on keys: reads, writes, transactions, scans and leases.

Start with ``key_calls``, then read ``router``.
"""
