"""Only the results are in Redis, as with RabbitMQ for a broker."""

from celery import Celery
from where import URL

app = Celery("results", broker="memory://", backend=URL)


@app.task(name="add")
def add(x, y):
    return x + y


result = add.delay(4, 4)
app.backend.mark_as_done(result.id, 8)
assert result.get(timeout=5) == 8
result.forget()
