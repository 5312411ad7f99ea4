"""The workloads that clients and administrators run during a simulation.

Start with ``actor``, the base of all workloads, and ``keys``, the clients that read and write. ``runner/clients.py``
and ``runner/single_run.py`` choose the workloads of a run.
"""
