"""The state machine of a replica group, which serves the keys of its shards.

Begin with ``shard_group``. It passes the requests of clients to ``client_requests``, and configurations and the data of
moving shards to ``shard_moves``.
"""
