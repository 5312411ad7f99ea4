"""Collects the calls to one group into batches, and numbers writes so that each is executed exactly once.

Begin with ``group_client``, then read ``batcher``.
"""
