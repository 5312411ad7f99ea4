"""The parts that several benchmarks use: processes, clusters, statistics and reports.

Begin with ``measurement``, which runs any benchmark, and ``turns``, which compares systems and versions.
"""
