"""The task of loads/django_app. It can be declared only after Django is configured."""

from django.tasks import task


@task  # type: ignore[untyped-decorator]
def nothing(_: str) -> None:
    """Do nothing."""
