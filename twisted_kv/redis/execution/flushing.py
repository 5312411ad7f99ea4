"""The former place of ``key_of_each_shard``."""

from twisted_kv.client.calls.prefix_deletion import key_of_each_shard as key_of_each_shard
