"""The services that ``twistd`` runs: settings, listeners, start and stop.

Begin with ``group``, the service ``kv-group``. It uses ``factory`` to create a member with real disks and a real
network, and ``server`` to start and stop it. ``settings`` defines all options.
"""
