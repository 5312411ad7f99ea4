"""The parts that several benchmarks use: processes, clusters, statistics and reports. Begin with ``measurement``."""
