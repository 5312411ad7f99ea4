"""The listener of ``--redis``: Redis' protocol, for programs that were written for Redis (docs/other-clients/redis.md).

Begin with ``dispatch``, which finds and runs a command.
"""
