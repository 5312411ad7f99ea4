"""Finds the cluster and the leader of a group, and repeats a request until a server has executed it.

Begin with ``leader_client``.
"""
