"""The background work of a leader: it applies configurations, moves shards, expires keys and compares replicas.

Begin with ``reconciler``, which runs the tasks that the state machine asks for, then read ``group_tasks``.
"""
