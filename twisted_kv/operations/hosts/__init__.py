"""Host management: a supervisor on each machine, and the controller code that decides what each one runs.

On the controller side, start with ``arranger``, which executes the steps from placement/. ``registry`` answers hosts
and administrators, and ``observer`` keeps the leader's view of them. On the host side, start with ``supervisor``, which
follows the host's row of the table. These four modules and ``gateway`` have their clock and network injected, and also
run in the simulator.

``backup_schedule`` decides when the leader takes a scheduled backup, ``archiver_supervisor`` keeps the changes in
between archived, and ``backup_process`` starts the processes of both. ``local_backups`` works without hosts.

``host_start``, ``processes``, ``host_directory``, ``certificates``, ``machine`` and ``tokens`` deal with the real
machine. server/host assembles them into ``twistd kv-host``.
"""
