"""A member's request handlers, for reads, writes, watches, backups and administration.

Start with ``base``, which runs a write through the log and a read through a quorum. ``group_writes`` then shows
the whole path of a client's write, and ``group_handlers`` that of a read.
"""
