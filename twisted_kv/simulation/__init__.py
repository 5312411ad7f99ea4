"""Deterministic simulation: whole clusters in one process on virtual time, repeatable from one seed.

``world`` simulates clock, disk and network, and ``cluster`` runs the production code on them. ``workloads`` make
calls, ``nemesis`` injects faults, and ``checkers`` verify the outcome. ``cores`` tests the consensus cores alone. Begin
with ``runner.single_run``, which puts one run together.
"""
