"""Models without tables, which give the admin's pages their permissions and their entries in its index.

The app has no migrations. ``migrate`` creates the permissions nonetheless.
"""

from typing import Any

from django.db import models


class _NoRows(models.Manager):
    def get_queryset(self) -> Any:
        return super().get_queryset().none()  # for dumpdata, which also reads unmanaged models


class _AdminEntry(models.Model):
    id = models.TextField(primary_key=True)
    objects = _NoRows()

    class Meta:
        abstract = True
        managed = False
        base_manager_name = "objects"
        default_permissions = ()


class QueueEntry(_AdminEntry):
    """Stands for the queues of all task backends."""

    class Meta(_AdminEntry.Meta):
        """The name and the permissions."""

        verbose_name = "queue"
        permissions = (("view_queue", "Can view queue"),)


class ScheduleEntry(_AdminEntry):
    """Stands for the periodic tasks."""

    class Meta(_AdminEntry.Meta):
        """The name and the permissions."""

        verbose_name = "schedule"
        permissions = (("view_schedule", "Can view schedule"),)


class TaskEntry(_AdminEntry):
    """Stands for the tasks and their results."""

    class Meta(_AdminEntry.Meta):
        """The name and the permissions."""

        verbose_name = "task"
        permissions = (
            ("view_task", "Can view task"),
            ("retry_task", "Can retry task"),
            ("cancel_task", "Can cancel task"),
        )
