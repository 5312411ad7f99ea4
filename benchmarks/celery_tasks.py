"""Runs Celery tasks with Redis, a kv-node or a three-server group as the broker and result backend."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, Final

import click

from benchmarks.peers.measured_system import python
from benchmarks.shared.command_line import require
from benchmarks.shared.measurement import Workspace
from benchmarks.shared.redis_servers import start_group, start_node, start_redis
from benchmarks.shared.trees import Tree
from benchmarks.shared.turns import RATE, SERVERS_CPU, Clients, Turn, run_by_turns, turn_options

APPLICATION: Final = "benchmarks.loads.celery_app"


@click.command()
@click.option("--processes", default=4, type=click.IntRange(1), help="Processes of the worker.")
@turn_options(rounds=5, seconds=2.0)
def command(processes: int, **options: Any) -> int:
    """Measure how many tasks Celery completes in a second; it needs the extra bench, and the programs of Redis."""
    about = [f"one process sends a batch of tasks and then reads their results; the worker has {processes} processes"]
    require("celery")

    def start(workspace: Workspace, trees: Sequence[Tree]) -> Iterator[Turn]:
        systems = [start_redis(workspace, about)]
        systems += [begin(workspace, tree) for begin in (start_node, start_group) for tree in trees]
        for number, system in enumerate(systems):
            broker = ["env", f"BROKER_URL=redis://127.0.0.1:{system.port}/0"]
            worker = python("celery", "--quiet", "-A", APPLICATION, "worker", "-c", str(processes))
            workspace.children.start(f"worker-{number}", [*broker, *worker], is_client=True)
            sender = Clients(workspace, f"sender-{number}", [*broker, *python(APPLICATION)])
            sender.run("tasks", 1)  # the worker has started
            yield Turn(system, "tasks", partial(sender.run, "tasks"), first_count=50)

    return run_by_turns("celery", start, [RATE, SERVERS_CPU], about, **options)
