"""A Django app with cache, session and task backends. It requires the ``django`` extra. See docs/programming/django.md.

Start with ``connection``, which has the process's Clerk. ``cache`` and ``sessions`` work from Django 5.2. Tasks need
Django 6.0: ``task_backend`` enqueues them, ``worker`` takes their jobs, ``task_runs`` has ``task_processes`` run them,
``schedules`` enqueues periodic ones, and ``admin_pages`` shows them.

No module may be called ``tasks``, because Celery and our worker import the module of that name from every app.
"""

from typing import TYPE_CHECKING, Any

try:
    import django
except ImportError as error:
    raise ImportError("this app needs Django: python -m pip install 'twisted-kv[django]'") from error

from twisted_kv.django.cache import Cache
from twisted_kv.django.connection import get_async_clerk, get_clerk

if TYPE_CHECKING:
    from twisted_kv.django.task_backend import TaskBackend as TaskBackend

__all__ = ["Cache", "get_async_clerk", "get_clerk"]


def __getattr__(name: str) -> Any:
    if name != "TaskBackend":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if django.VERSION < (6, 0):
        raise ImportError(f"TaskBackend needs Django 6.0 or later, not {django.get_version()}")
    from twisted_kv.django.task_backend import TaskBackend

    return TaskBackend
