"""Fault injection: what goes wrong during a simulation, when, and for how long.

Start with ``plans``, which lists the faults of each plan. ``nemesis`` chooses among them.
"""
