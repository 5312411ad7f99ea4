"""Finds the cluster and each group's leader, and retries a request until a server has executed it.

Start with ``leader_client``.
"""
