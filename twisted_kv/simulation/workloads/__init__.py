"""What clients and administrators do during a simulation.

Begin with ``actor``, the base of them all, and ``keys``, the clients that read and write. ``runner/clients.py`` and
``runner/single_run.py`` choose the workloads of a run.
"""
