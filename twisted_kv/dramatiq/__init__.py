"""A Dramatiq broker built on the store's queues. It requires the ``dramatiq`` extra.

Each message is a job in the queue of the same name. To retry a message, the broker requeues its job with a delay and
the updated message. A message that Dramatiq gives up on becomes a failed job.

Start with ``broker``, which sends messages. ``consumer`` takes jobs for a worker, and ``delivery`` stores their
outcomes.
"""

try:
    import dramatiq  # noqa: F401
except ImportError as error:
    raise ImportError("the broker needs Dramatiq: python -m pip install 'twisted-kv[dramatiq]'") from error

from twisted_kv.dramatiq.broker import Broker

__all__ = ["Broker"]
