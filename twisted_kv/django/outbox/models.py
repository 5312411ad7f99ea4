"""The outbox's tables."""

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


class OutboxOwner(models.Model):
    """The random name of this database's outbox, in a single row. It tells our receipts from other databases'."""

    id = models.SmallIntegerField(primary_key=True)
    name = models.CharField(max_length=16)

    class Meta:
        """The table has no admin page, so it needs no permissions."""

        default_permissions = ()
