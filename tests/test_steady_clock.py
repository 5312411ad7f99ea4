"""The Clerk for Deferreds does not follow the wall clock."""

import subprocess
import sys

PROGRAM = """
import time

wall_clock, step = time.time, 0
time.time = lambda: wall_clock() + step

from twisted.internet import reactor
from twisted_kv import Clerk

reactor.callLater(0.01, reactor.stop)
Clerk("tcp:127.0.0.1:1")
step = -3600
reactor.run()
print(round((reactor.seconds() - wall_clock()) / 3600))
"""


def test_the_timers_of_a_clerk_are_not_delayed_when_the_clock_is_set_back() -> None:
    """These renew its leases, and report the loss of its locks."""
    ended = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=True)
    assert ended.stdout == "0\n"
