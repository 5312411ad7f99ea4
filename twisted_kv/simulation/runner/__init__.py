"""Complete runs: setup, recovery after the faults, reports, and series of many runs.

Begin with ``single_run``.
"""
