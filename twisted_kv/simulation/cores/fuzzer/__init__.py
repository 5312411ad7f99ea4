"""Random runs of a few consensus cores, with disks and a network in memory.

Begin with ``cluster``.
"""
