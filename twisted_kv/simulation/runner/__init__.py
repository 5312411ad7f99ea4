"""Complete simulation runs: setup, recovery after the faults, reports, and series of many runs.

Start with ``single_run``.
"""
