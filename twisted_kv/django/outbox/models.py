"""The outbox table."""

from django.db import models


class OutboxTask(models.Model):
    """A task that was committed, but may not be in its queue yet.

    Attributes:
        id: the order in which tasks are relayed.
        backend, queue: the alias of the task's backend, and the Django name of its queue.
        message: the encoded TaskRecord.
    """

    id = models.BigAutoField(primary_key=True)
    task_id = models.CharField(max_length=32, unique=True)
    backend = models.CharField(max_length=255)
    queue = models.CharField(max_length=255)
    message = models.TextField()

    class Meta:
        """The table has no admin page, so it needs no permissions."""

        default_permissions = ()
