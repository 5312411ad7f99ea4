"""Watches, locks, elections and job queues. Locks and queues are ordinary keys, so servers have no code for them.

Begin with ``coordination_calls``, which adds their calls to the Clerk.
"""
