"""The handlers of the requests that a member receives: reads, writes, watches, backups and administration.

Begin with ``base``, which runs a write through the log and a read through a quorum. ``group_writes``,
``group_handlers`` and ``controller_handlers`` build on it.
"""
