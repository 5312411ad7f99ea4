"""The ``--redis`` listener, which serves the Redis protocol to Redis clients (docs/other-clients/redis.md).

Start with ``dispatch``, which finds and runs a command.
"""
