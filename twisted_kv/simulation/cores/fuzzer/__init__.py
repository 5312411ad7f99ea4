"""Random runs of a few consensus cores, with in-memory disks and network.

Start with ``cluster``.
"""
