"""Adds and does jobs under a lock, with whatever version of the package is on the path. Prints the jobs that it did."""

import sys

from twisted_kv.blocking import Clerk

endpoint, name, count = sys.argv[1], sys.argv[2], int(sys.argv[3])
with Clerk(endpoint) as clerk:
    clerk.timeout = 120
    queue = clerk.queue("mixed", ttl=120)
    for number in range(count):
        queue.put(f"{name} {number}")
    for number in range(count):
        if number % 4 == 0:
            queue.next().give_back()
        with queue.next() as job, clerk.lock("mixed", ttl=120), clerk.semaphore("mixed", 2, ttl=120):
            # Only the lock keeps this from losing counts.
            clerk.put("count", str(int(clerk.get("count", "0")) + 1))
            sys.stdout.write(f"{job.value}\n")
