"""Executes Redis commands on the store, and serves blocked clients and subscribers.

Start with ``view``, on which commands run, then read ``batches`` and ``command_queue``.
"""
