"""The state machine of the controllers, which assigns shards to groups and stores the users.

Start with ``config_controller``. ``config_changes`` computes the result of Join, Leave and Move, and ``rebalance``
decides which shards move.
"""
