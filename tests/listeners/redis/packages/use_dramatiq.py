import threading

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from where import URL

broker = RedisBroker(url=URL)
dramatiq.set_broker(broker)
done = threading.Semaphore(0)


@dramatiq.actor
def work():
    done.release()


work.send()
work.send_with_options(delay=500)
worker = dramatiq.Worker(broker, worker_threads=1)
worker.start()
try:
    assert done.acquire(timeout=10) and done.acquire(timeout=10)
finally:
    worker.stop()
