"""The listener of ``--redis``: Redis' protocol, for programs that were written for Redis (docs/redis.md).

Begin with ``dispatch``, which finds and runs a command. The commands are in the modules ``*_commands``. Most are
functions of a ``view``, which ``command_queue`` reads for and commits. ``tree`` is the form of all collections.
"""
