"""One member of a group or of the controllers: connects consensus, state machine, storage and network.

``member`` takes a server through its phases, from admission to removal; begin there. ``log`` saves, sends and applies
the log entries. ``handlers`` answers requests. ``membership`` changes who belongs to the group. ``tasks`` does the
background work of a leader. Clock, disks and network are passed in as ``member_parts``, so that the simulator can run
the same code as a real server.
"""
