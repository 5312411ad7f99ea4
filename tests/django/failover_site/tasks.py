"""Tasks that log their runs in files, which do not depend on the store."""

import os

from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.tasks import task


def note(name, *words):
    with open(name, "a") as file:
        file.write(" ".join(map(str, words)) + "\n")


@task
def ship(order):
    note("shipped.txt", order, os.getppid())  # each worker forks its children from one process


@task(queue_name="ticks", takes_context=True)
def tick(context):
    note("ticks.txt", context.task_result.task.run_after.isoformat(), context.task_result.id)


def announce(*item):
    async_to_sync(get_channel_layer().group_send)("news", {"type": "news", "item": item})


@task
def pack(order):
    announce("done", order)
