"""A module that no test imports, so that the worker has to."""

from django.tasks import task


@task
def answer():
    return 42
