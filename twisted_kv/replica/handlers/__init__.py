"""A member's request handlers, for reads, writes, watches, backups and administration.

Start with ``base``, which runs a write through the log and a read through a quorum. ``group_writes``,
``group_handlers`` and ``controller_handlers`` build on it.
"""
