"""What clients and administrators do during a simulation.

Begin with ``workload``, the clients that read and write keys.
"""
