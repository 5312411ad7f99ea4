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
    """Return a delay in seconds. Raises WrongType or BadRequest if it is invalid."""
    if (delay := in_seconds(given)) != 0:
        to_ms(delay, "a delay other than 0")
    return delay


def id_key(prefix: str, id: Any) -> str:
    """Return the key for a job ID in the queue with this prefix. Raises WrongType or BadRequest for an invalid ID."""
    if not isinstance(id, str):
        raise WrongType(f"the id of a job is text, not {type(id).__name__}")
    if not id:
        raise BadRequest("the id of a job is empty: all such jobs would count as one")
    return f"{prefix}id/{str.__str__(id)}"


def id_keys(steps: Iterable[AnyStep | Enqueue]) -> list[str]:
    """Return the ID keys of all jobs in these steps."""
    jobs = [step for step in steps if isinstance(step, Enqueue) and step.id is not None]
    return [*{id_key(queue_prefix("queue", job.queue), job.id): None for job in jobs}]


class Receipt:
    """Records whether a transaction's last attempt skipped a job because its ID was in use."""

    is_duplicate = False


class TrackedEnqueue(Enqueue, frozen=True, kw_only=True):
    """An Enqueue whose sender needs to know whether the job was added."""

    receipt: Receipt


class NewJobs:
    """Generates the names and steps for the jobs that one transaction adds.

    Each name contains a number. The numbers ascend, because jobs that are added together are taken in name order.

    Args:
        now: the current Unix time.
    """

    def __init__(self, now: float, random: Random) -> None:
        self._now = now
        self._number = random.getrandbits(NUMBER_BITS - 1)

    def add(self, job: Enqueue) -> tuple[str, list[AnyStep]]:
        """Return a job's name and the steps that add it. The steps fail with WrongType if the job's ID is in use."""
        prefix, delay = queue_prefix("queue", job.queue), checked_delay(job.delay)
        key = None if job.id is None else id_key(prefix, job.id)
        self._number += 1
        name = job_name(self._now + delay, self._number, job.id)
        value, waiting, running, worker = job_keys(prefix, name)
        steps: list[AnyStep] = [Put(value, job.value), Put(running if delay else waiting, "0")]
        if delay:
            steps += [Put(worker, "", delay), Put(f"{prefix}delayed/{name}", "", delay)]
        if key is not None:
            # The increment fails if the key exists, because its value is not a number. A condition would instead
            # execute the ``otherwise`` steps.
            steps += [Increment(key, 0), Put(key, name, min(ID_SECONDS + delay, TTL_MS_MAX / 1000))]
        return name, steps

    def expand(self, steps: Iterable[AnyStep | Enqueue], used: Collection[str]) -> list[list[AnyStep]]:
        """Translate each step into a list of steps that the servers support.

        An Enqueue becomes an empty list if its ID key is in ``used``, or if an earlier step has the same ID key.
        """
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
