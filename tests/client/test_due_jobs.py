"""What a Clerk remembers about queues that its user may not read."""

from twisted.internet.defer import ensureDeferred, fail
from twisted.internet.task import Clock

from twisted_kv.client.calls import due_jobs
from twisted_kv.errors import NotAuthorized


def test_only_the_latest_unreadable_queues_are_remembered() -> None:
    clock, read = Clock(), []

    def deny(prefix, *_):
        read.append(prefix)
        return fail(NotAuthorized("no"))

    jobs = due_jobs.DueJobs(deny, deny, clock)
    first, second, *others = map(str, range(due_jobs.UNREADABLE_MAX + 1))
    for prefix in [first, second, *others, others[-1], second, first]:
        clock.advance(100)
        ensureDeferred(jobs.before_adding([prefix], clock.seconds() + 10))
    assert read == [first, second, *others, first]
