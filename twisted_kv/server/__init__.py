"""The four services that ``twistd`` runs, and their assembly: ``host``, ``node``, ``controller`` and ``group``.

Start with ``group``, the ``kv-group`` service. It uses ``factory`` to create a member with real disks and a real
network, the ``*_setup`` modules to add listeners, and ``server`` to start and stop it. ``hosted`` runs a controller or
group member as a host's child process.
"""
