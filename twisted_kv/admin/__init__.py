"""What administrators do with a cluster, as a library for the command line, the console and the simulator.

``group_changes`` lets groups join and changes their addresses; begin there. ``group_servers`` adds, removes and
replaces servers, with the steps of ``member_admin``. ``backup``, ``restore`` and ``import_export`` copy keys.
``inspect`` and ``recover`` work on the directories of servers. ``server_configurations`` and ``certs`` prepare a new
cluster.

Nothing here prints, asks questions or handles signals: callers pass in functions for progress and warnings. ``cli`` and
``__main__`` are only former names of the command line.
"""
