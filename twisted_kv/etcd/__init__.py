"""The listener of ``--etcd``: etcd's API by gRPC and as JSON, for programs written for etcd (docs/etcd.md)."""
