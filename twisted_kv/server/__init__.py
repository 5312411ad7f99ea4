"""The four services that ``twistd`` runs, and their assembly: ``host``, ``node``, ``controller`` and ``group``.

Begin with ``group``, the service ``kv-group``. It uses ``factory`` to create a member with real disks and a real
network, the modules ``*_setup`` to add listeners, and ``server`` to start and stop it. ``hosted`` runs a controller or
a member as the child of a host.
"""
