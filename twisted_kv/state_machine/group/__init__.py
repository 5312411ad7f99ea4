"""The state machine of a replica group, which serves the keys of its shards.

Start with ``shard_group``. It passes client requests to ``client_requests``, and configurations and the data of moving
shards to ``shard_moves``.
"""
