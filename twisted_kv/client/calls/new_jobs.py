"""The steps that add jobs to their queues (state_machine/keys/jobs)."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any, Final

from twisted_kv.client.calls.leases import Seconds, in_seconds, to_ms
from twisted_kv.client.calls.transactions import AnyStep, Enqueue, Increment, Put, queue_prefix
from twisted_kv.errors import BadRequest, WrongType
from twisted_kv.interfaces import Random
from twisted_kv.state_machine.keys.job_names import NUMBER_BITS, job_name
from twisted_kv.state_machine.keys.jobs import job_keys
from twisted_kv.state_machine.keys.leases import TTL_MS_MAX

ID_SECONDS: Final = 24 * 3600.0


def checked_delay(given: Seconds) -> float:
    """Return a delay in seconds. Raises WrongType or BadRequest if it is none."""
    if (delay := in_seconds(given)) != 0:
        to_ms(delay, "a delay other than 0")
    return delay


def id_key(prefix: str, id: Any) -> str:
    """Return the key of an id in the queue with this prefix. Raises WrongType or BadRequest if it is none."""
    if not isinstance(id, str):
        raise WrongType(f"the id of a job is text, not {type(id).__name__}")
    if not id:
        raise BadRequest("the id of a job is empty: all such jobs would count as one")
    return f"{prefix}id/{str.__str__(id)}"


def id_keys(steps: Iterable[AnyStep | Enqueue]) -> list[str]:
    """Return the keys of the ids of all jobs among some steps."""
    jobs = [step for step in steps if isinstance(step, Enqueue) and step.id is not None]
    return [*{id_key(queue_prefix("queue", job.queue), job.id): None for job in jobs}]


class Receipt:
    """Records whether the last attempt of a transaction has left out a job, because its ID is in use."""

    is_duplicate = False


class TrackedEnqueue(Enqueue, frozen=True, kw_only=True):
    """An Enqueue whose sender needs to know whether the job was added."""

    receipt: Receipt


class NewJobs:
    """Names the jobs of one transaction. Their numbers ascend, since jobs of one age are taken in the order of names.

    Args:
        now: seconds since 1970.
    """

    def __init__(self, now: float, random: Random) -> None:
        self._now = now
        self._number = random.getrandbits(NUMBER_BITS - 1)

    def add(self, job: Enqueue) -> tuple[str, list[AnyStep]]:
        """Return the name of a job, and the steps that add it. They are refused with WrongType if its id is in use."""
        prefix, delay = queue_prefix("queue", job.queue), checked_delay(job.delay)
        key = None if job.id is None else id_key(prefix, job.id)
        self._number += 1
        name = job_name(self._now + delay, self._number, job.id)
        value, waiting, running, worker = job_keys(prefix, name)
        steps: list[AnyStep] = [Put(value, job.value), Put(running if delay else waiting, "0")]
        if delay:
            steps += [Put(worker, "", delay), Put(f"{prefix}delayed/{name}", "", delay)]
        if key is not None:
            # An increment refuses the value of a present key. A condition would execute the steps ``otherwise``.
            steps += [Increment(key, 0), Put(key, name, min(ID_SECONDS + delay, TTL_MS_MAX / 1000))]
        return name, steps

    def expand(self, steps: Iterable[AnyStep | Enqueue], used: Collection[str]) -> list[list[AnyStep]]:
        """Return what is sent for each step. That is nothing for a job if the key of its id is among ``used``."""
        seen, parts = {*used}, []
        for step in steps:
            if not isinstance(step, Enqueue):
                parts.append([step])
                continue
            keys = () if step.id is None else id_keys([step])
            parts.append(self.add(step)[1] if seen.isdisjoint(keys) else [])
            seen.update(keys)
            if isinstance(step, TrackedEnqueue):
                step.receipt.is_duplicate = not parts[-1]
        return parts
