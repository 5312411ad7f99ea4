"""The replicated state machines: what a committed command does to keys, sessions, configurations and users.

The modules in this folder define the commands and the values that they contain. The state machine of a replica group is
in ``group``, and is built from ``shards`` and ``keys``. That of the controllers is in ``controller``. All of them are
deterministic: they use no clock, network or disk. Begin with ``commands``, then read ``group.shard_group``.
"""
