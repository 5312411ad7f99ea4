"""Hosts: one supervisor on each machine, and a leader of the controllers that tells them what to run.

At the controllers, begin with ``arranger``, which executes the steps of placement/. ``registry`` answers hosts and
administrators, and ``observer`` keeps what the leader knows. On a host, begin with ``supervisor``, which follows the
host's row of the table. These four and ``gateway`` get their clock and network from outside, and run in the simulator.

``backup_schedule`` decides when the leader takes a scheduled backup, and ``backup_process`` takes it.

``host_start``, ``processes``, ``host_directory``, ``certificates``, ``machine`` and ``tokens`` are the parts of a real
machine. server/host assembles them into ``twistd kv-host``.
"""
