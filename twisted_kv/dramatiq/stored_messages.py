"""The format in which a message is stored in its job, including a record of earlier delivery attempts."""

import dataclasses
import time
from collections import Counter
from collections.abc import Iterable
from datetime import timedelta
from hashlib import sha256
from math import inf
from typing import Any, Final, NamedTuple

import dramatiq
from msgspec.structs import replace

from twisted_kv.client.calls.new_jobs import Receipt, TrackedEnqueue

ID_OPTION: Final = "job_id"
"""The option of a message that becomes the ``id`` of its job."""
ETA_OPTION: Final = "job_eta"
"""The option that holds a copy of the ``eta`` set by the broker, to distinguish it from one set by the program."""
CHECKPOINT_OPTION: Final = "job_checkpoint"
COMMITTED_SUFFIX: Final = " (committed)"
"""This suffix is appended to the actor's name once ``finish_in`` has committed, so that the task does not run again."""


class Checkpoint(NamedTuple):
    """The most recent attempt at a job that was recorded in the job's value.

    Attributes:
        attempt: the attempt's number.
        retries: the value of the message's ``retries`` option. In a job that a worker of version 0.3 retried, the
            option can be higher.
        is_last: whether the attempt began as the message's last delivery. Otherwise it ended with a retry.
    """

    attempt: int
    retries: int
    is_last: bool


class StoredMessage(NamedTuple):
    """A message as its task sees it, together with the record of earlier attempts."""

    message: dramatiq.Message[Any]
    is_committed: bool = False
    checkpoint: Checkpoint | None = None

    @classmethod
    def decode(cls, value: str | bytes) -> StoredMessage:
        """Decode a job's value. Raises dramatiq.DecodeError if it is not a message."""
        message = dramatiq.Message.decode(value.encode() if isinstance(value, str) else value)
        if not (isinstance(message.options, dict) and isinstance(message.actor_name, str)):
            raise dramatiq.DecodeError("The message has no options or no actor name.", value, None)
        checkpoint = None
        match message.options.pop(CHECKPOINT_OPTION, None):
            case [int(attempt), int(retries), bool(is_last)]:
                checkpoint = Checkpoint(attempt, retries, is_last)
        if is_committed := message.actor_name.endswith(COMMITTED_SUFFIX):
            message = message.copy(actor_name=message.actor_name.removesuffix(COMMITTED_SUFFIX))
        return cls(message, is_committed, checkpoint)

    def encode(self, bytes_max: float = inf) -> str | bytes:
        """Return the job's value. It is text if possible, so that the command line and the console can show it.

        A value of more than ``bytes_max`` omits the message's timestamp, to make room for the record. Dramatiq then
        uses the time of decoding.
        """
        message = self.message
        if self.is_committed:
            message = message.copy(actor_name=message.actor_name + COMMITTED_SUFFIX)
        if self.checkpoint is not None:
            message = message.copy(options={CHECKPOINT_OPTION: [*self.checkpoint]})
        encoded = message.encode()
        if len(encoded) > bytes_max and (self.is_committed or self.checkpoint is not None):
            fields = {name: value for name, value in message.asdict().items() if name != "message_timestamp"}
            encoded = dramatiq.get_encoder().encode(fields)
        try:
            return encoded.decode()
        except UnicodeDecodeError:
            return encoded

    def at(self, attempt: int, *, is_last: bool) -> StoredMessage:
        """Return a copy of the message with a checkpoint for the given attempt."""
        return self._replace(checkpoint=Checkpoint(attempt, self._retries(), is_last))

    def lost_deliveries(self, attempt: int) -> int:
        """Return how many consecutive deliveries before ``attempt`` ended without a result."""
        last = self._checkpoint_before(attempt)
        return max(0, attempt - 1 - last.attempt - (self._retries() - last.retries))

    def has_had_last_delivery(self, attempt: int) -> bool:
        """Return whether the message's last permitted delivery began before ``attempt`` and ended without a result."""
        last = self._checkpoint_before(attempt)
        return last.is_last and last.retries == self._retries()

    def _checkpoint_before(self, attempt: int) -> Checkpoint:
        # A checkpoint with a higher attempt predates a ``JobQueue.retry``, which resets the attempt count.
        return self.checkpoint if self.checkpoint and self.checkpoint.attempt < attempt else Checkpoint(0, 0, False)

    def _retries(self) -> int:
        retries = self.message.options.get("retries")
        return retries if isinstance(retries, int) else 0


class Outgoing(NamedTuple):
    """A message that is being sent, as the middleware sees it, and the step that stores it."""

    message: dramatiq.Message[Any]
    delay: int | timedelta | None
    job: TrackedEnqueue


def with_eta(message: dramatiq.Message[Any], delay: int | timedelta | None) -> dramatiq.Message[Any]:
    """Return a message with the option ``eta``, the Unix time in milliseconds at which its delay ends.

    Without a delay, the ``eta`` of an earlier send is removed: a worker would wait for it.
    """
    if delay is not None:
        eta = int(1000 * (time.time() + _seconds(delay)))
        return message.copy(options={"eta": eta, ETA_OPTION: eta})
    if ETA_OPTION not in message.options:
        return message
    is_own = message.options.get("eta") == message.options[ETA_OPTION]
    return without_options(message, ETA_OPTION, *(["eta"] if is_own else []))


def without_options(message: dramatiq.Message[Any], *names: str) -> dramatiq.Message[Any]:
    """Return a message, or the message of a proxy, without some options. It is copied if necessary."""
    if isinstance(message, dramatiq.Message) and message.options.keys().isdisjoint(names):
        return message
    options = {name: value for name, value in message.options.items() if name not in names}
    return dataclasses.replace(message.copy(), options=options)


def to_store(message: dramatiq.Message[Any], delay: int | timedelta | None) -> StoredMessage:
    """Return a message's stored form, without its ID (so it can be resent) or ``eta`` (the store keeps the delay)."""
    return StoredMessage(without_options(message, ID_OPTION, *([] if delay is None else ["eta", ETA_OPTION])))


def with_ids(messages: Iterable[Outgoing], scope: str) -> tuple[Outgoing, ...]:
    """Give each job without an ID one that depends on ``scope`` and on its task, so that it is added only once.

    A task that runs again may send other messages, or send them in another order, so their positions cannot serve.
    """
    seen: Counter[str] = Counter()

    def identified(sent: Outgoing) -> Outgoing:
        message = sent.message
        digest = sha256(repr((scope, message.actor_name, message.args, message.kwargs)).encode()).hexdigest()[:32]
        seen[digest] += 1
        return sent._replace(job=replace(sent.job, id=f"{digest}-{seen[digest]}"))

    return tuple([identified(each) if each.job.id is None else each for each in messages])


def outgoing(
    broker: dramatiq.Broker,
    message: dramatiq.Message[Any],
    delay: int | timedelta | None,
    stored: StoredMessage,
    bytes_max: float = inf,
) -> Outgoing:
    """Return an Outgoing: the message, and the transaction step that adds its stored form to its queue."""
    id, value = message.options.get(ID_OPTION), stored.encode(bytes_max)
    partitions = getattr(broker, "_partitions_per_queue", 1)
    job = TrackedEnqueue(
        message.queue_name, value, max(0.0, _seconds(delay)), id, receipt=Receipt(), partitions=partitions
    )
    return Outgoing(message, delay, job)


def _seconds(delay: int | timedelta | None) -> float:
    return delay.total_seconds() if isinstance(delay, timedelta) else (delay or 0) / 1000
