"""The listener of ``--etcd``: etcd's API by gRPC and as JSON, for programs written for etcd.

Begin with ``gateway``, which executes each call for both protocols. ``store`` maps etcd's keys to those of one shard.
See docs/other-clients/etcd.md.
"""
