"""The replicated log of one member: saves, sends and applies entries, and writes and transfers checkpoints.

Begin with ``ready_loop``, which drives the consensus core.
"""
