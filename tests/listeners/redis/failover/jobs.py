"""What the programs of run_failover_trial.py share. As a program, each of them sends jobs."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

RECOVERY_SECONDS = 10
"""After this time, a package takes a worker for dead. The defaults are between a minute and an hour."""
DELAY_FACTOR = 1.25
"""The second half of the jobs is delayed by so many times as long as the first half has taken to send."""


def record(file, number):
    with open(file, "a") as lines:
        lines.write(f"{number} {time.time()}\n")


def work(number):
    """Job 0 does not end at its first attempt: its worker is killed."""
    if number == 0 and not os.path.exists("held"):
        record("held", os.getpgrp())
        time.sleep(3600)
    record("executed", number)
    return number


def insist(function, *arguments):
    while True:
        with suppress(Exception):  # it was not accepted
            return function(*arguments)
        time.sleep(1)  # each new connection with TLS takes processor time from the servers


def send_all(send, send_together=None, delay_factor=DELAY_FACTOR):
    """Call ``send(number, due)`` for all jobs; the second half is due at one moment. A package without delayed jobs
    gets that half by ``send_together(numbers)``. Some packages recover jobs only while others arrive, so job -1 is then
    sent again and again."""
    count, began = int(sys.argv[1]), time.time()

    def send_one(number, due=None):
        insist(send, number, due)
        record("accepted", number)

    with ThreadPoolExecutor(32) as senders:
        [*senders.map(send_one, range(count // 2))]
        second_half = range(count // 2, count)
        if send_together:
            insist(send_together, second_half)
            for number in second_half:
                record("accepted", number)
            record("due", int(time.time()) + 1)
        else:
            record("due", due := int(time.time() + (time.time() - began) * delay_factor))
            [*senders.map(lambda number: send_one(number, due), second_half)]
    while True:
        send_one(-1)
        time.sleep(1)
