"""Watches, locks, elections and job queues. Locks and queues are stored as ordinary keys.

Start with ``watches``, then read ``locks``.
"""
