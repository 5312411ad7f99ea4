"""The twistd commands kv-host, kv-node, kv-controller and kv-group.

Every start of twistd imports this file, so it names the services and loads nothing.
"""

from twisted.application.service import ServiceMaker


class _ServerCommand(ServiceMaker):
    """A command of twistd or twist. Its server owns the process, and so may tune the reactor and the collector."""

    def makeService(self, options):
        from twisted.internet import reactor

        from twisted_kv.server.process.garbage import manage_memory
        from twisted_kv.server.process.reactor_setup import prepare_reactor

        prepare_reactor(reactor)
        service = super().makeService(options)
        manage_memory(reactor)
        return service


kv_controller = _ServerCommand(
    "twisted-kv shard controller",
    "twisted_kv.server.controller",
    "A replica of the shard controller, which assigns shards to groups.",
    "kv-controller",
)
kv_group = _ServerCommand(
    "twisted-kv replica group",
    "twisted_kv.server.group",
    "A group member, which serves the shards assigned to its group.",
    "kv-group",
)
kv_host = _ServerCommand(
    "twisted-kv host",
    "twisted_kv.server.host",
    "A cluster host, which runs the servers placed on this machine.",
    "kv-host",
)
kv_node = _ServerCommand(
    "twisted-kv node",
    "twisted_kv.server.node",
    "A single-process store, with one controller and one group member.",
    "kv-node",
)
