"""Counts each member of a Dramatiq group once, however often it is delivered.

GroupCallbacks decrements a barrier after each task. A member that is delivered again would do so twice, and the group's
callback would run early and twice. So each member has a key beside the barrier that records its progress.
"""

from hashlib import sha256
from typing import Any, Final

import dramatiq
from dramatiq.middleware import GroupCallbacks
from dramatiq.rate_limits import Barrier

from twisted_kv.dramatiq.delivery import JobDelivery

COUNTING, COUNTED, COUNTED_LAST = 1, 2, 3
BARRIER_TTL_MS: Final = 86_400_000
"""For versions of Dramatiq whose middleware has no ``barrier_ttl``."""


def is_group_member(delivery: JobDelivery) -> bool:
    """Return whether a group's callback waits for a message."""
    options = delivery.options
    return bool(options.get("group_completion_uuid") and options.get("group_completion_callbacks"))


def after_group_member(broker: dramatiq.Broker, delivery: JobDelivery, **outcome: Any) -> None:
    """Run the middleware hooks after a successful task, replacing GroupCallbacks' hook with an idempotent one."""
    for middleware in reversed(broker.middleware):
        after = middleware.after_process_message
        if getattr(after, "__func__", None) is GroupCallbacks.after_process_message:
            _send_callbacks_if_last(broker, middleware, delivery)
            continue
        try:
            after(broker, delivery, **outcome)
        except Exception:
            broker.logger.critical("Unexpected failure in after_process_message of %r.", middleware, exc_info=True)


def _send_callbacks_if_last(broker: dramatiq.Broker, middleware: Any, delivery: JobDelivery) -> None:
    try:
        if _count(middleware.rate_limiter_backend, getattr(middleware, "barrier_ttl", BARRIER_TTL_MS), delivery):
            for fields in delivery.options["group_completion_callbacks"]:
                broker.enqueue(dramatiq.Message(**fields))
    except Exception as error:
        delivery.fail_follow_up(error)


def _count(backend: Any, ttl: int, delivery: JobDelivery) -> bool:
    """Count a member unless an earlier delivery has done so. Return whether it was the last one of its group.

    Raises:
        LookupError: a worker has died between the backend's calls, which cannot be made atomic.
    """
    group = delivery.options["group_completion_uuid"]
    # A group can contain one message several times, and Memcached accepts only short keys without spaces.
    key = f"{group}@{sha256(f'{delivery.queue_name}/{delivery.job.id}'.encode()).hexdigest()}"
    if not backend.add(key, COUNTING, ttl):
        if backend.decr(key, 0, COUNTED, ttl):  # a backend has no read, only this comparison
            return bool(backend.decr(key, 0, COUNTED_LAST, ttl))
        if delivery.job.attempt > 1 or not delivery.claim.is_held:  # otherwise an operator has retried the failed job
            raise LookupError(
                "the task has succeeded, but a worker died or stalled while counting it for its group. "
                "Retrying this job counts it, possibly for the second time"
            )
    is_last = bool(Barrier(backend, group, ttl=ttl).wait(block=False))
    backend.incr(key, (COUNTED_LAST if is_last else COUNTED) - COUNTING, COUNTED_LAST, ttl)
    return is_last
