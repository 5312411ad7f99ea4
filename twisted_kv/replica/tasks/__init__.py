"""A leader's background tasks, which apply configurations, move shards, expire keys and compare replicas.

Start with ``reconciler``, which runs the tasks that the state machine asks for, then read ``group_tasks``.
"""
