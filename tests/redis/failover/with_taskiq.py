"""A stream has no delayed jobs, so the second half is sent as fast as the first."""

import asyncio
import threading

import jobs
from taskiq_broker import broker

broker.idle_timeout, broker.consumer_id = 1000 * jobs.RECOVERY_SECONDS, "0"
work = broker.task(task_name="work")(jobs.work)

if __name__ == "__main__":
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    jobs.send_all(lambda number, _: asyncio.run_coroutine_threadsafe(work.kiq(number), loop).result(), can_delay=False)
