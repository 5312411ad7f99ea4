"""Runs three hosts under constant load with a fault every minute: ``python -m tests.endurance.run --minutes 120``.

The clients are a Clerk, etcd3gw, redis-py, etcdctl and Celery. Further clients keep creating expiring collections,
users, watches, scans and shard moves. A host is killed, stopped or frozen, a server is killed, a shard moves, or
clients are killed. The first host is only frozen, because a restarted process cannot show a leak. The watch history,
the audit log and the listener's caches are filled before the first fault, so that their growth cannot hide a leak.

The run exits with 1 unless all checks of endurance_checks.py hold. Heaps take about 20 minutes to settle, so give a run
of less than an hour ``--no-levels``, which finds only large memory leaks. Use an otherwise idle machine: the run needs
up to one core.
"""

import signal
import sys

from tests.endurance.endurance_command import main

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    sys.exit(main(sys.argv[1:]))
