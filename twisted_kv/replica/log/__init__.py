"""The replicated log of one member: saves, sends and applies entries, and writes and transfers checkpoints.

Start with ``ready_loop``, which drives the consensus core. A command reaches the log through ``proposals``, and is
applied by ``work_queue``.
"""
