import threading

from apscheduler.schedulers.background import BackgroundScheduler
from where import DB, HOST, PORT

ran = threading.Event()


def tick():
    ran.set()


scheduler = BackgroundScheduler(timezone="UTC")
scheduler.add_jobstore("redis", host=HOST, port=PORT, db=DB)
scheduler.start()
scheduler.add_job(tick, "interval", seconds=1, id="tick")
assert ran.wait(10) and len(scheduler.get_jobs()) == 1
scheduler.remove_job("tick")
scheduler.shutdown()
