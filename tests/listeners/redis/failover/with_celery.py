from datetime import UTC, datetime

import jobs
from celery import Celery
from kombu.transport.redis import QoS

app = Celery("with_celery", config_source="celeryconfig")
app.conf.broker_transport_options["visibility_timeout"] = 3 * jobs.RECOVERY_SECONDS
QoS.restore_visible.__defaults__ = (0, 10, 1)  # look for lost tasks every 10 s, and not every 100 s
work = app.task(name="work")(jobs.work)


def send(number, due):
    """Job -1 counts as accepted only with its result."""
    sent = work.apply_async([number], eta=due and datetime.fromtimestamp(due, UTC))
    assert number >= 0 or sent.get(timeout=30) == number


if __name__ == "__main__":
    jobs.send_all(send)
