"""The Celery application of a run. Its directory has the settings of the manual."""

from celery import Celery
from kombu.transport.redis import QoS

from tests.endurance.endurance_records import record

app = Celery("endurance_tasks", config_source="celeryconfig")
app.conf.broker_transport_options["visibility_timeout"] = 20
app.conf.result_expires = 20
QoS.restore_visible.__defaults__ = (0, 10, 1)  # look for the tasks of dead workers every 10 s, and not every 100 s


@app.task(name="work")
def work(number):
    record("executed", number=number)
    return number
