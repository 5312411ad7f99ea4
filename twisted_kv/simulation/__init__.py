"""Deterministic simulation of whole clusters in one process, on virtual time and reproducible from one seed.

``world`` simulates the clock, disk and network, and ``cluster`` runs the production code on them. ``workloads`` make
calls, ``nemesis`` injects faults, and ``checkers`` verify the outcome. ``cores`` tests the consensus cores alone. Start
with ``runner.single_run``, which assembles one run.
"""
