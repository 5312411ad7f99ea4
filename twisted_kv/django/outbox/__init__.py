"""A Django app whose task backend enqueues a task if and only if the surrounding SQL transaction commits.

``backend`` writes each task to the table in ``models``, and ``relay`` moves it from there to its queue.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from twisted_kv.django.outbox.backend import OutboxBackend as OutboxBackend


def __getattr__(name: str) -> Any:
    """Import the backend on demand, because Django imports this module before it has loaded any app."""
    if name != "OutboxBackend":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from twisted_kv.django.outbox.backend import OutboxBackend

    return OutboxBackend
