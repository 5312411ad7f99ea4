"""One member of a group or of the controllers: connects consensus, state machine, storage and network.

Start with ``member``, which takes a server through its phases, from admission to removal. ``log`` saves, sends and
applies log entries. ``handlers`` answers requests. ``membership`` changes who belongs to the group. ``tasks`` does the
leader's background work. The clock, disks and network are passed in (``member_parts``), so that the simulator can run
the same code as a real server.
"""
