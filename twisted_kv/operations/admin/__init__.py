"""The administration library behind the command line, the console and the simulator.

Start with ``group_changes``, which joins groups and changes their addresses. ``group_servers`` adds, removes and
replaces servers, using the steps in ``member_admin``. ``backup``, ``restore`` and ``import_export`` copy keys.
``inspect`` and ``recover`` work on server directories. ``server_configurations`` and ``certs`` prepare a new cluster.

Nothing here prints, prompts or handles signals. Callers pass in callbacks for progress and warnings instead. ``cli``
and ``__main__`` are only former names of the command line.
"""
