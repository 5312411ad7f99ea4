"""Collects the calls to one group into batches, and numbers writes so that each is executed exactly once.

Begin with ``key_router``, then read ``group_client`` and ``batcher``.
"""
