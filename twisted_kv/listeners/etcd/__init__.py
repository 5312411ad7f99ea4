"""The ``--etcd`` listener, which serves etcd's API over gRPC and JSON to programs written for etcd.

Start with ``gateway``, which executes each call for both protocols. ``store`` maps etcd's keys to the keys of one
shard. See docs/other-clients/etcd.md.
"""
