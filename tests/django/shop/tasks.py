"""Tasks for the tests."""

import asyncio
from datetime import timedelta

from django.tasks import task

hooks = {}
"""Maps names to functions that a test provides."""


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@task
async def double(number):
    await asyncio.sleep(0)
    return 2 * number


@task(takes_context=True)
def call_hook(context, name):
    return hooks[name](context)


@task(retries=1, retry_delay=timedelta(hours=2))
def fail_patiently():
    raise ValueError("not yet")


def undeclared():
    raise AssertionError("this is not a task")
