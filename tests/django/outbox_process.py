"""A process of a site with an outbox: ``python -m tests.django.outbox_process SETTINGS_JSON POINT``.

It enqueues a task, and kills itself at the given point of the relay. With the point "worker", it runs a worker instead.
"""

import json
import os
import signal
import sys

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connections, transaction


def die(*_) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def main(values: str, point: str) -> None:
    settings.configure(**json.loads(values))
    django.setup()
    from tests.django.shop.tasks import echo

    def die_at_delete(execute, sql, *rest):
        return die() if sql.startswith("DELETE") else execute(sql, *rest)

    if point == "worker":
        call_command("kvworker")
        return
    with connections["outbox"].execute_wrapper(die_at_delete), transaction.atomic("outbox"):
        if point == "committed":
            transaction.on_commit(die, "outbox")
        echo.enqueue(point)
        if point == "uncommitted":
            die()


if __name__ == "__main__":
    main(*sys.argv[1:])
