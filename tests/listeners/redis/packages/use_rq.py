import datetime
import operator

import redis
import rq
from where import URL

connection = redis.from_url(URL)
queue = rq.Queue(connection=connection)
job = queue.enqueue(operator.add, 2, 3)
failing = queue.enqueue(operator.truediv, 1, 0)
queue.enqueue_in(datetime.timedelta(seconds=60), operator.add, 1, 1)
rq.Worker([queue], connection=connection).work(max_idle_time=1)
assert job.return_value() == 5 and failing.get_status() == "failed"
