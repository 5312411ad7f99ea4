"""Executes commands on the store: reads what they need, commits their changes, and serves waiters and subscribers.

Begin with ``view``, on which commands run, then ``batches`` and ``command_queue``.
"""
