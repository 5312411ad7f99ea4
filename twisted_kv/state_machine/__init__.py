"""The replicated state machines: what a committed command does to keys, sessions, configurations and users.

The state machine of a replica group is in ``group``, and is built from ``shards`` and ``keys``. The controllers' state
machine is in ``controller``, and the rules of earlier releases are in ``replay``. All of them are deterministic: they
use no clock, network or disk. Start with ``commands``, then read ``group.shard_group``. This package also has three
kinds of modules:

- Messages, which travel on the wire or are stored, and so must never change: ``commands``, ``commit_commands``,
  ``controller_commands``, ``move_commands``, ``outcomes``, ``revisions``, ``transactions``, ``configuration``,
  ``rows``, ``runs`` and ``session_rows``.
- Logic, with the values that it stores: ``operations``, ``bulk_writes``, ``edits``, ``sessions``, ``fragments``,
  ``feature_level``, ``leader_tasks``, ``members``, ``claims``, ``users``, ``hosts`` and ``audit``.
- Helpers: ``key_shards``, ``key_ranges``, ``key_prefixes``, ``readable_ranges``, ``shard_routes``, ``slices``,
  ``settings``, ``quoting``, ``large_dict``, ``parted_dict``, ``packed_records`` and ``object_sizes``.

There are no Redis commands here, but some modules depend on how Redis data is stored: ``keys.database_counts``,
``key_prefixes``, ``quota_index``, ``controller.quota_changes``, ``group.range_sizes`` and ``group.evictions`` use the
key layout, and ``replay.old_listeners`` parses streams.
"""
