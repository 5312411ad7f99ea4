import time

import dramatiq
import jobs
from dramatiq_broker import broker

broker.heartbeat_timeout, broker.maintenance_chance = 1000 * jobs.RECOVERY_SECONDS, 30_000


@dramatiq.actor
def work(number):
    jobs.work(number)


def send(number, due):
    work.send_with_options(args=(number,), delay=due and max(1, int(1000 * (due - time.time()))))


if __name__ == "__main__":
    jobs.send_all(send)
