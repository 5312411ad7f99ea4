"""Messages are retried and rejected as usual while their quota is exhausted."""

from collections import Counter
from itertools import count

import dramatiq
import pytest

from tests.dramatiq.workers import AT_ONCE, LIMIT_SECONDS, SteppedWorker, wait_until
from twisted_kv import Put, QuotaExceeded
from twisted_kv.blocking import Clerk, ControllerClerk
from twisted_kv.dramatiq import Broker
from twisted_kv.testing import RealStore

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("has_reserve", [True, False])
def test_retries_are_counted_and_failures_are_kept(has_reserve: bool) -> None:
    with RealStore() as store, Clerk(store.endpoint, timeout=LIMIT_SECONDS) as clerk:
        broker, runs, numbers = Broker(clerk), Counter[int](), count()

        @dramatiq.actor(broker=broker, max_retries=2, **AT_ONCE)
        def charge(order: int) -> None:
            runs[order] += 1
            raise ValueError("the card was declined: " + "details " * 300)

        def is_rejected() -> bool:
            key = f"queue/{{other}}/{'value' if has_reserve else 'filler'}/{next(numbers)}"
            try:
                clerk.transact(then=[Put(key, "x" * 5000)])
            except QuotaExceeded:
                return True
            return False

        for order in range(3):
            charge.send(order)
        with ControllerClerk(store.endpoint) as admin:
            admin.set_quota("jobs", ["queue/"], memory=1024)
        wait_until(is_rejected)
        worker, queue = SteppedWorker(broker), clerk.queue("default")
        wait_until(lambda: (worker.step(), runs.total() > 9 or queue.counts().failed == 3)[1])
        worker.consumer.close()
        assert runs == dict.fromkeys(range(3), 3)
        assert all(job.error.startswith("ValueError: the card was declined") for job in queue.jobs("failed"))
        assert queue.retry_all() == 3
