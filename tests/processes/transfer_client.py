"""Transfers amounts between accounts until it is killed: ``transfer_client.py CONTROLLERS ACCOUNT…``.

Each transfer also counts itself in a key of this process, and prints a line when it is acknowledged.
"""

import os
import random
import sys
from functools import partial

from twisted_kv.blocking import Clerk, Increment, KVError

COUNTER = f"transfers/{os.getpid()}"


def pay(source, target, amount, tx):
    balances = tx.get_many([source, target])
    amount = min(amount, int(balances[source]))
    tx.put(source, str(int(balances[source]) - amount))
    tx.put(target, str(int(balances[target]) + amount))
    tx.increment(COUNTER)


def main(controllers, *accounts):
    with Clerk(controllers) as clerk:
        while True:
            (source, target), amount = random.sample(accounts, 2), random.randint(1, 20)
            try:
                if random.random() < 0.5:
                    clerk.transaction(partial(pay, source, target, amount))
                else:
                    clerk.transact(then=[Increment(source, -amount), Increment(target, amount), Increment(COUNTER)])
            except KVError as error:
                print("failed" if error.definite else "unknown", flush=True)  # noqa: T201
            else:
                print("done", flush=True)  # noqa: T201


if __name__ == "__main__":
    main(*sys.argv[1:])
