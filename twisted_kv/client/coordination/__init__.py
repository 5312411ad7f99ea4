"""Watches, locks, elections and job queues. Locks and queues are ordinary keys, so servers have no code for them.

Begin with ``watches``, then read ``locks``.
"""
