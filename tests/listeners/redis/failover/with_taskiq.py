"""A stream has no delayed jobs, so the second half is added by one MULTI."""

import asyncio
import threading

import jobs
from kv_hosts import connect
from taskiq import TaskiqMessage
from taskiq_broker import broker

broker.idle_timeout, broker.consumer_id = 1000 * jobs.RECOVERY_SECONDS, "0"
work = broker.task(task_name="work")(jobs.work)


def send_together(numbers):
    with connect().pipeline() as multi:
        for number in numbers:
            message = TaskiqMessage(task_id=str(number), task_name="work", labels={}, args=[number], kwargs={})
            multi.xadd(broker.queue_name, {"data": broker.formatter.dumps(message).message})
        multi.execute()


if __name__ == "__main__":
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    jobs.send_all(lambda number, _: asyncio.run_coroutine_threadsafe(work.kiq(number), loop).result(), send_together)
